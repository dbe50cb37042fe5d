"""Test that no API object, however hostile, can inject iptables rules.

``tests.extended.proxy.grammar.grammar`` defines every form of rule that the agent may write. The
first tests check the grammar itself. The others feed objects to a ``Pipeline``, which runs the
agent's controller against a fake kernel and fails if a rule doesn't match the grammar.
"""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.addresses import Family
from agent.proxy.cluster.objects import REQUIRED_KINDS, Kind
from tests.extended.proxy.grammar.grammar import WRITTEN, GrammarError, check, digest, kind_of
from tests.extended.proxy.grammar.hostile import EVIL, JUNK, NODES, SERVICES, SLICES
from tests.extended.proxy.grammar.pipeline import (
    API_VERSIONS,
    SETTINGS,
    Pipeline,
    encode,
    event,
    page,
)
from tests.support import objects
from tests.support.decoded import NODE
from tests.support.objects import port

SVC, SEP = digest("shop/web:httptcp"), digest("shop/web:httptcp10.0.0.1:8080")
OTHER = digest("shop/other:httptcp")
MATCH = '-m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80'
PROBABILITY = "-m statistic --mode random --probability"
DNAT = "-m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination"


def nat_table(*lines: str) -> str:
    """Return iptables-restore input that declares the chains of shop/web, followed by ``lines``."""
    chains = ("KUBE-SERVICES", f"KUBE-SVC-{SVC}", f"KUBE-EXT-{SVC}", f"KUBE-SEP-{SEP}")
    return "\n".join(["*nat", *(f":{c} - [0:0]" for c in chains), *lines, "COMMIT", ""])


def test_grammar_accepts_valid_rules() -> None:
    assert SEP == "CABXVTEVWWXCT3SI"
    assert check(
        nat_table(
            f"-A KUBE-SERVICES {MATCH} -j KUBE-SVC-{SVC}",
            f'-A KUBE-SVC-{SVC} -m comment --comment "shop/web:http -> 10.0.0.1:8080"'
            f" {PROBABILITY} 0.5000000000 -j KUBE-SEP-{SEP}",
            f"-A KUBE-SEP-{SEP} {DNAT} 10.0.0.1:8080",
        )
    ) == 9  # fmt: skip


#: Maps a test ID to an invalid line and part of the error message that it should cause.
INVALID_LINES = {
    "an extra option": (f"-A KUBE-SERVICES {MATCH} -j KUBE-SVC-{SVC} -w", "no form"),
    "another target": (f"-A KUBE-SERVICES {MATCH} -j ACCEPT", "no form"),
    "another table": ("*filter", "no chain"),
    "a flush": ("-F", "no chain"),
    "a built-in chain": ("-A INPUT -j ACCEPT", "no chain"),
    "a policy": (":INPUT DROP [0:0]", "no chain"),
    "a rule without a comment": (
        f"-A KUBE-SERVICES -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-{SVC}", "no form",
    ),
    "any destination": (f"-A KUBE-SERVICES {MATCH} -j KUBE-SVC-{SVC}".replace("10.96.0.1", "0/0"),
                  "no form"),
    "octal": (f"-A KUBE-SERVICES {MATCH} -j KUBE-SVC-{SVC}".replace("10.96.0.1", "010.96.0.1"),
              "does not appear"),
    "the other family": (f"-A KUBE-SEP-{SEP} {DNAT} [fd00::1]:8080", "the other family"),
    "port 0": (f"-A KUBE-SEP-{SEP} {DNAT} 10.0.0.1:0", "no form"),
    "port 65536": (f"-A KUBE-SEP-{SEP} {DNAT} 10.0.0.1:65536", "is not between 1 and 65535"),
    "another Service's chain": (
        f"-A KUBE-SERVICES {MATCH} -j KUBE-SVC-{OTHER}", "not owned by shop/web:http",
    ),
    "another Service's SVC chain": (
        f"-A KUBE-EXT-{SVC} -j KUBE-SVC-{OTHER}", "another Service's chain",
    ),
    "another endpoint": (
        f"-A KUBE-SEP-{SEP} {DNAT} 10.0.0.2:8080", "not owned by shop/web:http at",
    ),
    "a name with a quotation mark": (
        f"-A KUBE-SERVICES {MATCH} -j KUBE-SVC-{SVC}".replace("web:http", 'web" -j "'), "no form",
    ),
    "a probability other than 1/n": (
        f"-A KUBE-SVC-{SVC} {PROBABILITY} 0.4000000000 -j KUBE-SEP-{SEP}", "not 1/n",
    ),
    "a chain that was not flushed": ("-A KUBE-NODEPORTS -m tcp -p tcp", "not been emptied"),
    "a carriage return": ("-A KUBE-SERVICES\r-F", "neither printable"),
    "a non-ASCII letter": (f"-A KUBE-SERVICES {MATCH}é", "neither printable"),
    "an empty line": ("", "no chain"),
}  # fmt: skip


@pytest.mark.parametrize("name", INVALID_LINES)
def test_grammar_rejects_invalid_rules(name: str) -> None:
    line, reason = INVALID_LINES[name]
    with pytest.raises(GrammarError, match=reason):
        check(nat_table(line))


@pytest.mark.parametrize("text", ["", "*nat\n", "*nat\nCOMMIT", "-F\nCOMMIT\n", "*raw\nCOMMIT\n"])
def test_grammar_rejects_malformed_tables(text: str) -> None:
    with pytest.raises(GrammarError):
        check(text)


#: A Service spec with enough features to make the agent write every kind of Service chain.
FULL_SPEC: dict[str, Any] = {
    "type": "LoadBalancer",
    "clusterIP": "10.96.0.9",
    "clusterIPs": ["10.96.0.9", "fd00:96::9"],
    "ipFamilies": ["IPv4", "IPv6"],
    "ports": [
        {"name": "http", "port": 80, "nodePort": 30080},
        {"name": "dns", "port": 53, "nodePort": 30053, "protocol": "UDP"},
        {"name": "empty", "port": 99, "nodePort": 30099},
    ],
    "externalIPs": ["198.51.100.7", "2001:db8::7"],
    "loadBalancerSourceRanges": ["192.0.2.0/24", "2001:db8::/64"],
    "externalTrafficPolicy": "Local",
    "internalTrafficPolicy": "Local",
    "healthCheckNodePort": 30999,
    "sessionAffinity": "ClientIP",
}


@pytest.mark.parametrize("layout", ["flat", "tree"])
@pytest.mark.parametrize("number", range(len(SETTINGS)))
def test_every_kind_of_chain_is_written_and_matches_the_grammar(number: int, layout: Any) -> None:
    """Make the agent write each kind of chain in the grammar, so that none goes untested.

    The exception is KUBE-PROXY-PROBE, a scratch chain that the agent only uses to find out which
    rules the kernel accepts.
    """
    pipeline = Pipeline(number, layout)
    status = {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}, {"ip": "2001:db8:1::1"}]}}
    for local in ("Local", "Cluster"):
        policies = {"externalTrafficPolicy": local, "internalTrafficPolicy": local}
        items = [
            objects.service("full", "10.96.0.1") | {"spec": FULL_SPEC | policies, "status": status},
            *(objects.service(f"s{n}", f"10.96.1.{n}", ports=[port(n)]) for n in range(1, 80)),
        ]
        assert pipeline.objects(Kind.SERVICE, page(Kind.SERVICE, items))
        slices = [
            objects.endpoint_slice(f"s{n}", f"10.0.1.{n}", name=f"s{n}") for n in range(1, 40)
        ]
        assert pipeline.objects(Kind.SLICE, page(Kind.SLICE, slices))
        for ips in (["10.0.0.1", "10.0.0.2"], [], ["10.0.0.1"]):
            for family in ("IPv4", "IPv6"):
                mine = ips if family == "IPv4" else [ip.replace("10.0.0.", "fd00::") for ip in ips]
                slice_ = objects.endpoint_slice("full", *mine, name=f"full-{family}")
                ports = [{"name": name, "port": 8080, "protocol": protocol}
                         for name, protocol in (("http", "TCP"), ("dns", "UDP"))]  # fmt: skip
                for endpoint in slice_["endpoints"][:1]:
                    endpoint["nodeName"] = NODE
                slice_ |= {"addressType": family, "ports": ports}
                assert pipeline.line(Kind.SLICE, event("MODIFIED", slice_))
    kernel = pipeline.world.kernels[Family.V4]
    written = {
        (part.split("\n", 1)[0], kind_of(line[1:].split()[0]))
        for text in kernel.inputs
        for part in text.split("*")[1:]
        for line in part.split("\n")
        if line.startswith(":")
    }
    missing = {(table, chain) for table, chains in WRITTEN.items() for chain in chains} - written
    # These are written only if localhost node ports are on.
    missing -= {("filter", "KUBE-FIREWALL"), ("filter", "KUBE-FIREWALL-INPUT")}
    if layout == "flat":
        missing -= {("nat", "KUBE-SVC-TREE-"), ("filter", "KUBE-SVC-TREE-")}
    assert missing == {("filter", "KUBE-PROXY-PROBE")}


OBJECTS = {Kind.SERVICE: SERVICES, Kind.SLICE: SLICES, Kind.NODE: NODES}
KIND_AND_OBJECT = st.sampled_from(list(REQUIRED_KINDS)).flatmap(
    lambda kind: st.tuples(st.just(kind), st.one_of(OBJECTS[kind], OBJECTS[kind], JUNK))
)
DELIVERY_METHODS = st.sampled_from(["ADDED", "MODIFIED", "DELETED", "list", "file"])


@settings(max_examples=60)
@given(
    st.integers(0, len(SETTINGS) - 1),
    st.sampled_from(["flat", "tree"]),
    st.lists(st.tuples(DELIVERY_METHODS, KIND_AND_OBJECT), min_size=1, max_size=4),
)
def test_any_object_produces_only_valid_rules(number: int, layout: Any, steps: list[Any]) -> None:
    """Arbitrary objects must produce only allowed rules, and leave none behind once removed."""
    pipeline = Pipeline(number, layout)
    for way, (kind, obj) in steps:
        if way == "list":
            pipeline.objects(kind, page(kind, [obj]))
        elif way == "file":
            head = {"kind": kind.value, "apiVersion": API_VERSIONS[kind]}
            pipeline.file(encode({**(obj if isinstance(obj, dict) else {}), **head}))
        else:
            pipeline.line(kind, event(way, obj))
    pipeline.reset()


@settings(max_examples=60)
@given(
    KIND_AND_OBJECT,
    st.lists(st.tuples(st.integers(0), st.integers(0, 8), st.binary(max_size=4) | EVIL)),
)
def test_corrupted_input_is_rejected_or_produces_only_valid_rules(
    kind_and_object: tuple[Kind, Any], cuts: list[tuple[int, int, Any]]
) -> None:
    kind, obj = kind_and_object
    pipeline = Pipeline()
    for raw in (page(kind, [obj]), event("ADDED", obj), encode(obj)):
        data = bytearray(raw)
        for place, length, new in cuts:
            start = place % (len(data) + 1)
            data[start : start + length] = new if isinstance(new, bytes) else encode(new)
        pipeline.objects(kind, bytes(data))
        pipeline.line(kind, bytes(data))
        pipeline.file(bytes(data))
    pipeline.reset()
