"""Test what the readers behind ``top`` and ``explain`` find in real rules, in every backend."""

import dataclasses
import itertools
import re
import socket
from typing import Any

import pytest

from agent.addresses import Family
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.readers.reader import RuleReader, detect_reader
from agent.diagnostics.render import render_rules
from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.top.meter import ConnectionMeter
from agent.linux.nft.listing import Listing, canonical
from agent.linux.subprocess_runner import SubprocessRunner, ToolResult
from agent.proxy.config.click_options import default_config
from agent.proxy.iptables.rules.chain_names import SVC, endpoint_chain, service_hash
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.model import Algorithm, DetectLocal, NodeConfig
from agent.proxy.state.store import DesiredState, Store
from tests.support.commands import onenth
from tests.support.decoded import NODE, endpoint, endpoint_slice, service

pytestmark = pytest.mark.all_variants  # these tests are quick

V4 = Family.V4
HERE, THERE, ELSEWHERE = PODS = "10.64.0.1", "10.64.1.2", "10.64.2.3"
THIRDS = {f"{ip}:8080": "1/3" for ip in PODS}
ONLY_HERE = {f"{HERE}:8080": "1/1"}
LOAD_BALANCER: dict[str, Any] = {
    "type": "LoadBalancer",
    "ports": [{"name": "http", "port": 80, "nodePort": 30080}],
    "ingress": ["198.51.100.1"],
    "externalIPs": ["203.0.113.1"],
    "loadBalancerSourceRanges": ["192.0.2.0/24"],
}
EXTERNAL = ("198.51.100.1", "203.0.113.1", "")
AFFINITY = pytest.mark.parametrize("affinity", ["None", "ClientIP"])
IPTABLES = pytest.mark.parametrize("node", ["iptables-nft", "iptables-legacy"], indirect=True)
NFTABLES = pytest.mark.parametrize("node", ["nftables"], indirect=True)


def web(*pods: str, algorithm: Algorithm = Algorithm.RANDOM, **spec: Any) -> Store:
    """Return a store with the Service shop/web, of whose endpoints only ``HERE`` is local."""
    store = Store(NODE, algorithms=AlgorithmPolicy(algorithm))
    store.put_service(service(**spec))
    endpoints = (endpoint(ip, node=NODE if ip == HERE else "node-b") for ip in pods)
    store.put_slice(endpoint_slice(*endpoints, family=Family.of(spec.get("ip", HERE)).value))
    return store


@dataclasses.dataclass
class Node:
    """A network namespace, and the value of ``RuleReader.where`` for the rules that it gets."""

    namespace: Namespace
    where: str

    def load(self, store: Store, family: Family = V4, node: NodeConfig | None = None) -> None:
        config = default_config().with_mode(self.where.partition("-")[0])
        text = render_rules(config, DesiredState(node or NodeConfig(family, NODE), store))
        restore = f"{self.where}-restore".replace("ip", "ip" if family is V4 else "ip6")
        command = ["nft", "-f", "-"] if self.where == "nftables" else [restore, "--noflush"]
        self.namespace.run(command, stdin=text)

    def detect(self) -> RuleReader | Absence:
        return self.namespace.call(detect_reader, default_config(), SubprocessRunner())

    def reader(self) -> RuleReader:
        reader = self.detect()
        assert not isinstance(reader, Absence)
        return reader

    def destinations(self, family: Family = V4) -> list[ProgrammedDestination]:
        return self.namespace.call(self.reader().destinations, family)

    def endpoints(self) -> dict[str, tuple[dict[str, str], dict[str, str]]]:
        """Map each address to its ``endpoints`` and ``local_endpoints``."""
        return {d.address: (d.endpoints, d.local_endpoints) for d in self.destinations()}

    def connect(self, count: int) -> None:
        """Make connections to the cluster IP, which a server accepts."""
        for ip in PODS:
            self.namespace.run(["ip", "address", "replace", ip, "dev", "lo"])
        self.namespace.run(["ip", "route", "replace", "10.96.0.1", "dev", "lo", "src", HERE])
        with self.namespace.call(socket.create_server, ("", 8080)) as server:
            for _ in range(count):
                with self.namespace.call(socket.create_connection, ("10.96.0.1", 80), 5):
                    server.accept()[0].close()

    def listing(self) -> list[str]:
        return self.namespace.call(self.reader().listing, V4, "shop/web:http")


@pytest.fixture(params=["iptables-nft", "iptables-legacy", "nftables"])
def node(request: pytest.FixtureRequest, namespace: Namespace) -> Node:
    return Node(namespace, request.param)


def test_the_backend_is_detected_from_the_rules(node: Node) -> None:
    before = node.detect()
    node.load(web())

    assert (before, node.reader().where) == (Absence.NO_RULES, node.where)


def test_top_fails_while_kube_proxy_is_running(node: Node) -> None:
    node.load(web(*PODS))

    with node.namespace.call(socket.create_server, ("127.0.0.1", 10249)):
        result = node.namespace.call(lambda: onenth("top", "--once", "--interval=0"))

    assert result.exit_code == 2
    assert "kube-proxy is this node's Service proxy" in result.stderr


@pytest.mark.parametrize("pods", [PODS, ()])
def test_every_destination_is_listed_with_or_without_endpoints(
    node: Node, pods: tuple[str, ...]
) -> None:
    node.load(web(*pods, **LOAD_BALANCER))

    assert sorted(node.destinations(), key=lambda each: each.address) == [
        ProgrammedDestination(
            "shop/web:http", "tcp", *place, endpoints=THIRDS if pods else {}, is_blocked=not pods
        )
        for place in (
            ("", 30080, True),
            ("10.96.0.1", 80, False),
            ("198.51.100.1", 80, True),
            ("203.0.113.1", 80, True),
        )
    ]


@AFFINITY
def test_local_internal_policy_gives_the_cluster_ip_only_local_endpoints(
    node: Node, affinity: str
) -> None:
    node.load(web(*PODS, **LOAD_BALANCER, internalTrafficPolicy="Local", sessionAffinity=affinity))

    assert node.endpoints() == {"10.96.0.1": ({}, ONLY_HERE)} | dict.fromkeys(
        EXTERNAL, (THIRDS, {})
    )


@AFFINITY
def test_local_external_policy_gives_external_destinations_both_kinds_of_endpoints(
    node: Node, affinity: str
) -> None:
    node.load(web(*PODS, **LOAD_BALANCER, externalTrafficPolicy="Local", sessionAffinity=affinity))

    assert node.endpoints() == {"10.96.0.1": (THIRDS, {})} | dict.fromkeys(
        EXTERNAL, (THIRDS, ONLY_HERE)
    )


def test_local_policies_without_local_endpoints_leave_only_the_exempt_clients(node: Node) -> None:
    policies: dict[str, Any] = {"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"}
    node.load(web(THERE, **LOAD_BALANCER, **policies))

    assert node.endpoints() == {"10.96.0.1": ({}, {})} | dict.fromkeys(
        EXTERNAL, ({f"{THERE}:8080": "1/1"}, {})
    )


@AFFINITY
def test_algorithms_are_recognized_and_give_equal_shares(node: Node, affinity: str) -> None:
    algorithms = list(Algorithm) if node.where == "nftables" else [Algorithm.ROUND_ROBIN]
    for algorithm in algorithms:
        node.load(web(*PODS, algorithm=algorithm, sessionAffinity=affinity))

        assert [(d.algorithm, d.endpoints) for d in node.destinations()] == [(algorithm, THIRDS)]


@AFFINITY
def test_session_affinity_is_recognized_on_every_destination(node, affinity):
    node.load(web(*PODS, **LOAD_BALANCER, sessionAffinity=affinity))

    assert {each.has_affinity for each in node.destinations()} == {affinity == "ClientIP"}


@AFFINITY
def test_ipv6_addresses_are_canonical(node: Node, affinity: str) -> None:
    """iptables and nft print ``::a40:1`` as ``::10.64.0.1``."""
    node.load(web("fd00:64::1", "::a40:1", ip="fd00:96::1", sessionAffinity=affinity), Family.V6)

    assert node.destinations(V4) == []
    assert [(d.address, d.endpoints) for d in node.destinations(Family.V6)] == [
        ("fd00:96::1", {"[fd00:64::1]:8080": "1/2", "[::a40:1]:8080": "1/2"})
    ]


def test_a_large_cluster_is_read_completely(node: Node) -> None:
    """In iptables mode, it has a dispatch tree in both tables, and no comments on endpoints."""
    store = web(*(f"10.65.{n // 250}.{n % 250 + 1}" for n in range(1001)))
    for number in range(600):
        store.put_service(service(f"s{number}", f"10.97.{number // 250}.{number % 250 + 1}"))
        store.put_slice(endpoint_slice(*[HERE][: number % 2], service=f"s{number}"))
    node.load(store)

    found = {each.service: each.endpoints for each in node.destinations()}

    assert list(found.pop("shop/web:http").values()) == ["1/1001"] * 1001
    assert found == {f"shop/s{n}:http": ONLY_HERE if n % 2 else {} for n in range(600)}


def test_only_the_selected_destinations_are_returned(node: Node) -> None:
    node.load(web(*PODS, **LOAD_BALANCER))

    found = node.namespace.call(node.reader().destinations, V4, lambda each: each.port == 30080)

    assert [(each.address, each.endpoints) for each in found] == [("", THIRDS)]


@IPTABLES
def test_shares_are_those_of_the_rules_that_packets_reach(node: Node) -> None:
    """Without the second rule, the last endpoint gets its connections too. Its chain remains."""
    node.load(web(*PODS))
    chain = SVC + service_hash("shop/web:http", "tcp")
    node.namespace.run([node.where, "-t", "nat", "-D", chain, "2"])

    assert node.endpoints() == {
        "10.96.0.1": ({f"{HERE}:8080": "1/3", f"{ELSEWHERE}:8080": "2/3"}, {})
    }


@NFTABLES
def test_a_slot_that_no_rule_selects_is_not_an_endpoint(node: Node) -> None:
    node.load(web(*PODS))
    element = "10.96.0.1 . 80 . 3 : 10.64.9.9 . 8080"
    node.namespace.run(["nft", f"add element ip onenth tcp-endpoints {{ {element} }}"])

    assert node.endpoints() == {"10.96.0.1": (THIRDS, {})}


@pytest.mark.parametrize("node", ["iptables-nft"], indirect=True)
def test_foreign_rules_are_skipped_even_if_iptables_cannot_print_them(node: Node) -> None:
    node.load(web(*PODS))
    for command in (
        ["iptables-nft", "-t", "nat", "-I", "KUBE-SERVICES", "-m", "comment", "--comment", '"\n'],
        ["nft", "add rule ip nat OUTPUT numgen inc mod 2 0 counter"],
        ["nft", "add rule ip filter INPUT numgen inc mod 2 0 counter"],
    ):
        node.namespace.run(command)

    assert node.endpoints() == {"10.96.0.1": (THIRDS, {})}


def test_a_foreign_chain_whose_name_is_not_utf8_is_skipped(node: Node) -> None:
    """iptables-nft can create such a chain, and ``nft list ruleset`` then aborts."""
    node.load(web(*PODS))
    node.namespace.run(["sh", "-c", r"iptables-nft -N $(printf 'a\377')"])

    assert node.endpoints() == {"10.96.0.1": (THIRDS, {})}


@IPTABLES
def test_iptables_listing_follows_the_packet(node: Node) -> None:
    node.load(web(HERE, THERE, **LOAD_BALANCER))
    digest = service_hash("shop/web:http", "tcp")

    lines = node.listing()

    assert list(dict.fromkeys(line.split()[1] for line in lines)) == [
        "KUBE-SERVICES",
        "KUBE-NODEPORTS",
        *(f"KUBE-{kind}-{digest}" for kind in ("FW", "EXT", "SVC")),
        *(endpoint_chain("shop/web:http", "tcp", f"{ip}:8080") for ip in (HERE, THERE)),
        "KUBE-PROXY-FIREWALL",
    ]
    assert sum("--probability 0.50000000000" in line for line in lines) == 1


@NFTABLES
def test_nftables_listing_follows_the_packet(node: Node) -> None:
    node.load(web(HERE, THERE))

    assert node.listing() == [
        "map services {",
        '    10.96.0.1 . tcp . 80 comment "shop/web:http" : goto tcp-cluster-2',
        "}",
        "chain tcp-cluster-2 {",
        "    dnat ip to ip daddr . tcp dport . numgen random mod 2 map @tcp-endpoints",
        "    dnat ip to ip daddr . tcp dport . numgen random mod 1 map @tcp-endpoints",
        "}",
        "map tcp-endpoints {",
        f"    10.96.0.1 . 80 . 0 : {HERE} . 8080",
        f"    10.96.0.1 . 80 . 1 : {THERE} . 8080",
        "}",
    ]


@NFTABLES
def test_nftables_listing_has_the_dedicated_chains(node: Node) -> None:
    node.load(web(HERE, sessionAffinity="ClientIP"))

    assert [line for line in node.listing() if line.endswith("{")] == [
        "map services {",
        "chain cluster-shop/web/tcp/http {",
        "chain everywhere-shop/web/tcp/http {",
        f"chain endpoint-shop/web/tcp/http/{HERE}/8080 {{",
    ]


def test_listing_shows_the_rule_that_rejects_a_service_without_endpoints(node: Node) -> None:
    node.load(web())

    assert sum("10.96.0.1" in line and "reject" in line.lower() for line in node.listing()) == 1


@NFTABLES
@pytest.mark.parametrize("family", list(Family))
@pytest.mark.parametrize(
    "pods",
    [
        (DetectLocal.CIDR, ("10.64.0.0/16", "fd00::/64")),
        (DetectLocal.CIDR, ("10.64.0.0/13", "fd00::/61")),
        (DetectLocal.BRIDGE, ("cbr0", "cbr0")),
        (DetectLocal.PREFIX, ("veth", "veth")),
    ],
)
def test_nftables_listing_spells_each_rule_as_nft_does(
    node: Node, family: Family, pods: tuple[DetectLocal, tuple[str, str]]
) -> None:
    is_v6 = family is Family.V6
    config = NodeConfig(family, NODE, detect_local=pods[0], detect_value=pods[1][is_v6])
    ips = ("fd00::1", "fd00::2") if is_v6 else PODS
    ranges = [
        ["192.0.2.0/24", "fd01::/64"],
        ["192.0.2.1/32", "192.0.2.9/32", "fd01::1/128", "fd01::9/128"],
        ["0.0.0.0/8", "192.0.2.0/25", "192.0.2.128/26", "240.0.0.0/4", "::/8", "ff00::/8"],
    ]
    for (algorithm, allowed), affinity in itertools.product(
        zip(Algorithm, ranges, strict=True), ("None", "ClientIP")
    ):
        spec = LOAD_BALANCER | {"loadBalancerSourceRanges": allowed, "sessionAffinity": affinity}
        spec |= {"ip": "fd00:96::1", "ingress": ["fd02::1"]} if is_v6 else {}
        store = web(*ips, algorithm=algorithm, externalTrafficPolicy="Local", **spec)
        node.load(store, family, config)
        printed = Listing(
            node.namespace.run(["nft", f"list table {family.nft_name} onenth"]).stdout
        )

        lines = node.namespace.call(node.reader().listing, family, "shop/web:http")

        shown = re.findall(
            r"^chain (\S+) \{\n(.*?)\n\}", "\n".join(lines), re.MULTILINE | re.DOTALL
        )
        assert "source-ranges-shop/web" in dict(shown)
        for name, rules in shown:
            expected = list(map(canonical, printed.chains[name]))
            assert [canonical(rule.strip()) for rule in rules.splitlines()] == expected


@AFFINITY
def test_top_has_one_row_for_both_traffic_policies(node: Node, affinity: str) -> None:
    node.load(web(*PODS, **LOAD_BALANCER, internalTrafficPolicy="Local", sessionAffinity=affinity))
    node.connect(5)

    (row,) = node.namespace.call(ConnectionMeter(node.reader(), [V4]).read).rows

    assert [each.total for each in row.endpoints] == [5, 0, 0]


def test_top_counts_each_connection_once(node: Node) -> None:
    node.load(web(*PODS, sessionAffinity="ClientIP"))
    meter = ConnectionMeter(node.reader(), [V4])
    node.connect(7)
    node.namespace.call(meter.start)
    counted = []
    for count in (30, 0, 4):
        node.connect(count)
        reading = node.namespace.call(meter.read)
        counted += [(round(row.per_second * reading.seconds), row.total) for row in reading.rows]

    assert counted == [(30, 37), (0, 37), (4, 41)]


def test_top_follows_a_change_of_endpoints(node: Node) -> None:
    node.load(web(*PODS))
    meter = ConnectionMeter(node.reader(), [V4])
    node.namespace.call(meter.read)
    node.load(web(HERE))

    (row,) = node.namespace.call(meter.read).rows

    assert [each.endpoint for each in row.endpoints] == list(ONLY_HERE)


def test_top_leaves_out_only_idle_services_beyond_the_limit(node: Node) -> None:
    store = web(*PODS)
    for number in (2, 3, 4):
        store.put_service(service(name=f"idle{number}", ip=f"10.96.0.{number}"))
        store.put_slice(endpoint_slice(HERE, service=f"idle{number}"))
    node.load(store)
    node.connect(1)

    reading = node.namespace.call(ConnectionMeter(node.reader(), [V4], max_idle=1).read)

    assert sorted(row.service for row in reading.rows) == ["shop/idle2:http", "shop/web:http"]
    assert reading.hidden == 2


@IPTABLES
def test_rules_that_match_an_ip_set_count_as_affinity(node: Node) -> None:
    node.load(web(*PODS))
    chain = f"KUBE-SVC-{service_hash('shop/web:http', 'tcp')}"
    target = endpoint_chain("shop/web:http", "tcp", f"{THERE}:8080")
    script = f"""
        ipset create onenth4-TEST hash:ip timeout 60 && ipset add onenth4-TEST {HERE} &&
        {node.where} -t nat -I {chain} -m set --match-set onenth4-TEST src -j {target} &&
        {node.where} -t nat -I {target} 2 -j SET --add-set onenth4-TEST src --exist --timeout 60
    """
    node.namespace.run(["sh", "-c", script])

    assert [each.has_affinity for each in node.destinations()] == [True]
    assert node.endpoints() == {"10.96.0.1": (THIRDS, {})}


@pytest.mark.parametrize("family", list(Family))
def test_reading_selected_services_gives_the_same_as_reading_all(
    node: Node, family: Family
) -> None:
    ip, pods = ("10.96.0.1", PODS) if family is V4 else ("fd00:96::1", ("fd00::1", "fd00::2"))
    local = {**LOAD_BALANCER, "externalTrafficPolicy": "Local"}
    for algorithm, spec in itertools.product(
        Algorithm, ({}, local, {**local, "sessionAffinity": "ClientIP"})
    ):
        node.load(web(*pods, algorithm=algorithm, ip=ip, **spec), family)
        reader, call = node.reader(), node.namespace.call

        destinations = call(reader.destinations, family, lambda _: True)

        assert destinations
        assert destinations == node.destinations(family)


@pytest.mark.parametrize("node", ["iptables-nft", "nftables"], indirect=True)
def test_top_for_one_service_reads_no_other_endpoints(node: Node) -> None:
    store = web(*PODS)
    store.put_service(service(name="other", ip="10.96.0.2"))
    store.put_slice(endpoint_slice(endpoint("10.64.9.9"), service="other"))
    node.load(store)
    printed = []

    class Recorder(SubprocessRunner):
        def run(self, *args: Any, **kwargs: Any) -> ToolResult:
            result = super().run(*args, **kwargs)
            printed.append(result.out)
            return result

    reader = node.namespace.call(detect_reader, default_config(), Recorder())
    assert not isinstance(reader, Absence)
    meter = ConnectionMeter(reader, [V4], is_wanted=lambda name: "web" in name)

    reading = node.namespace.call(meter.read)

    assert ([row.service for row in reading.rows], reading.hidden) == (["shop/web:http"], 1)
    assert "10.64.9.9" not in "".join(printed)


@NFTABLES
def test_sync_during_a_read_does_not_make_endpoints_look_missing(node: Node) -> None:
    node.load(web(*PODS))
    changes = [web(HERE)]

    def select_and_sync(_: ProgrammedDestination) -> bool:
        if changes:
            node.load(changes.pop())
        return True

    (found,) = node.namespace.call(node.reader().destinations, V4, select_and_sync)

    assert found.endpoints == ONLY_HERE
