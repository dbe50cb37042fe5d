"""Tests for comparing iptables rules by meaning.

iptables-save doesn't print a rule the way it was written, so comparing the text is not enough.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.addresses import Family, canonical_addresses
from agent.proxy.iptables.rules.base_chains import (
    JUMPS,
    KUBELET_JUMPS,
    node_port_jumps,
    static_chains,
)
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.syntax.canonical import canonical, equal
from agent.proxy.iptables.syntax.rule import comment, protocol_match, rule
from agent.proxy.state.model import DetectLocal, NodeConfig
from tests.parity.written import load_written
from tests.support.decoded import NODE
from tests.support.fakes.dumps import desired_tables
from tests.support.fakes.kernel_rule import parse as kernel_parse
from tests.support.fakes.kernel_rule import words
from tests.support.parity_cases import build

# Rules that onenth generates ------------------------------------------------------------------

LABELS = st.from_regex(r"[a-z0-9]([-a-z0-9]{0,6}[a-z0-9])?", fullmatch=True)
NAMES = st.builds("{}/{}:{}".format, LABELS, LABELS, LABELS)
CHAINS = st.from_regex(r"KUBE-(SVC|SEP|EXT|FW|SVL)-[A-Z2-7]{16}", fullmatch=True)
V4 = st.ip_addresses(v=4).map(str)
V6 = st.ip_addresses(v=6).map(str).map(canonical_addresses)
CIDRS = {
    4: V4 | st.builds("{}.0.0.0/{}".format, st.integers(1, 223), st.integers(8, 31)),
    6: V6 | st.integers(32, 127).map("2001:db8::/{}".format),
}
INTERFACES = st.from_regex(r"[a-z][a-z0-9]{0,12}\+?", fullmatch=True)
PORTS = st.integers(1, 65535)
MARKS = st.integers(0, 31).map(lambda bit: f"{1 << bit:#08x}")
CONNTRACK_STATES = st.sampled_from(
    ["INVALID", "NEW", "RELATED,ESTABLISHED", "RELATED,ESTABLISHED,DNAT"]
)
COMMENTS = st.one_of(NAMES, st.builds("{} {}".format, NAMES, st.sampled_from(["-> x", "has no y"])))
NOT = st.sampled_from(["", "! "])
INDEPENDENT_MATCHES = [
    COMMENTS.map(comment),
    st.builds("{}-i {}".format, NOT, INTERFACES),
    st.sampled_from(["src", "dst"]).map("-m addrtype --{}-type LOCAL".format),
    st.builds("-m mark {0}--mark {1}/{1}".format, NOT, MARKS),
    st.builds("-m conntrack {}--ctstate {}".format, NOT, CONNTRACK_STATES),
    CHAINS.map("-m recent --name {} --set".format)
    | st.builds(
        "-m recent --name {} --rcheck --seconds {} --reap".format, CHAINS, st.integers(1, 86400)
    ),
    st.integers(2, 20_000).map(lambda n: f"-m statistic --mode random --probability {1 / n:.10f}"),
    st.sampled_from(["ct_state_invalid_dropped_pkts", "other"]).map(
        "-m nfacct --nfacct-name {}".format
    ),
]
PROTOCOLS = st.sampled_from(["tcp", "udp", "sctp"]).map(protocol_match)
DNAT_TARGETS = {
    4: st.builds("DNAT --to-destination {}:{}".format, V4, PORTS),
    6: st.builds("DNAT --to-destination [{}]:{}".format, V6, PORTS),
}
TARGETS = st.one_of(
    st.none(),
    CHAINS,
    st.sampled_from(["DROP", "REJECT", "ACCEPT", "RETURN"]),
    st.builds("MARK --{}-mark {}".format, st.sampled_from(["or", "xor"]), MARKS),
    st.sampled_from(["MASQUERADE", "MASQUERADE --random-fully"]),
)


@st.composite
def any_rule(draw: st.DrawFn, family: int) -> str:
    """Generate a rule with at most one match of each kind, and a port only after a protocol."""
    addresses = [st.builds("{}{} {}".format, NOT, st.just(o), CIDRS[family]) for o in ("-s", "-d")]
    matches = [draw(kind) for kind in (*addresses, *INDEPENDENT_MATCHES) if draw(st.booleans())]
    targets = TARGETS
    if draw(st.booleans()):
        matches.append(draw(PROTOCOLS))
        targets |= DNAT_TARGETS[family]
        if draw(st.booleans()):
            matches.append(f"--dport {draw(PORTS)}")
    target = draw(targets)
    return rule(*matches, to=target) if target else " ".join(matches)


@pytest.mark.parametrize("family", [4, 6])
@given(data=st.data())
def test_rule_printed_by_the_kernel_equals_the_written_rule(
    family: int, data: st.DataObject
) -> None:
    """Like iptables, the fake kernel reorders matches, adds defaults and rounds probabilities."""
    text = data.draw(any_rule(family))
    printed = kernel_parse(words(text), family).text()

    assert equal([text], [printed])


def generated_rules() -> list[str]:
    """Return a broad sample of the rules that onenth generates, sorted and deduplicated.

    It has every rule for the handwritten cluster states in ``tests/parity``, plus the rules that
    don't depend on Services, for each IP family and ``detectLocalMode``.
    """
    texts: set[str] = set()
    for case in load_written().values():
        texts |= rule_texts(build(case)[1])
    for family in Family:
        for detect in (None, *DetectLocal):
            node = NodeConfig(family, NODE, detect_local=detect, localhost_node_ports=True)
            chains = static_chains(node).values()
            texts |= {text for chain in chains for text in [*chain, *node_port_jumps(node)]}
    return sorted(texts | {jump.rule for jump in JUMPS + KUBELET_JUMPS})


def rule_texts(ruleset: RuleSet) -> set[str]:
    tables = desired_tables(ruleset).values()
    return {text for chains in tables for texts in chains.values() for text in texts}


def test_no_two_generated_rules_are_equal() -> None:
    texts = generated_rules()

    assert len(set(map(canonical, texts))) == len(texts) > 100


# Equality -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (
            (
                '-m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1'
                " --dport 80 ! -s 10.64.0.0/10 -j KUBE-MARK-MASQ"
            ),
            (
                "! -s 10.64.0.0/10 -d 10.96.0.1/32 -p tcp -m comment --comment"
                ' "shop/web:http cluster IP" -m tcp --dport 80 -j KUBE-MARK-MASQ'
            ),
        ),
        (
            "-m statistic --mode random --probability 0.3333333333 -j A",
            "-m statistic --mode random --probability 0.33333333349 -j A",
        ),
        (
            "-m statistic --mode random --probability 0.0010000000 -j A",
            "-m statistic --mode random --probability 0.00099999988 -j A",
        ),
        ("-j MARK --or-mark 0x004000", "-j MARK --set-xmark 0x4000/0x4000"),
        ("-j MARK --xor-mark 0x004000", "-j MARK --set-xmark 0x4000/0x0"),
        (
            "-m mark ! --mark 0x004000/0x004000 -j RETURN",
            "-m mark ! --mark 0x4000/0x4000 -j RETURN",
        ),
        (
            "-m recent --name KUBE-SEP-A --rcheck --seconds 60 --reap -j KUBE-SEP-A",
            (
                "-m recent --rcheck --seconds 60 --reap --name KUBE-SEP-A --mask 255.255.255.255"
                " --rsource -j KUBE-SEP-A"
            ),
        ),
        (
            (
                "-m comment --comment shop/web -m recent --name KUBE-SEP-A --set -m tcp -p tcp"
                " -j DNAT --to-destination [fd00::1]:8080"
            ),
            (
                '-p tcp -m comment --comment "shop/web" -m recent --set --name KUBE-SEP-A'
                " --mask ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff --rsource -m tcp"
                " -j DNAT --to-destination [fd00::1]:8080"
            ),
        ),
        ("-j REJECT", "-j REJECT --reject-with icmp-port-unreachable"),
        ("-j REJECT", "-j REJECT --reject-with icmp6-port-unreachable"),
        (
            (
                "-d 127.0.0.0/8 ! -s 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT"
                " -j DROP"
            ),
            (
                "! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT"
                " -j DROP"
            ),
        ),
        ("-s fd00::1 -j A", "-s fd00::1/128 -j A"),
        # inet_ntop prints these IPv6 addresses with a dotted quad, as their first 96 bits are 0.
        ("-d ::102:304 -j A", "-d ::1.2.3.4/128 -j A"),
        ("-s ::102:0/112 -j A", "-s ::1.2.0.0/112 -j A"),
        (
            "-m tcp -p tcp -j DNAT --to-destination [::506:708]:80",
            "-p tcp -m tcp -j DNAT --to-destination [::5.6.7.8]:80",
        ),
        ("-m udp -p udp --dport 53 -j A", "-p 17 -m udp --dport 53 -j A"),
        ("-m conntrack --ctstate DNAT,NEW -j A", "-m conntrack --ctstate NEW,DNAT -j A"),
        ("-m sctp -p sctp -j A", "-p 132 -j A"),
        (
            "-m statistic --mode nth --every 3 --packet 0 -j A",
            "-m statistic --mode nth --every 3 --packet 2 -j A",
        ),
        ("-d 10.96.0.1 -j A", "-d 10.96.0.1/255.255.255.255 -j A"),
    ],
)
def test_different_spellings_of_a_rule_are_equal(ours: str, theirs: str) -> None:
    """Each pair is a rule as onenth writes it, and the same rule as iptables-save may print it."""
    assert equal([ours], [theirs])


@pytest.mark.parametrize(
    ("first", "other"),
    [
        ("-d 10.96.0.1 -j A", "-d 10.96.0.2 -j A"),
        ("-s 10.0.0.1 -j A", "-s 10.0.0.11/32 -j A"),
        ("-s 10.0.0.1 -j A", "-s 10.0.0.1/32 -i eth0 -j A"),
        ("-s fd00:: -j A", "-s fd00::/32 -j A"),
        ("-d 10.96.0.1 -j A", "! -d 10.96.0.1 -j A"),
        ("-d 10.96.0.1 -j A", "-s 10.96.0.1 -j A"),
        ("-d 10.96.0.0/24 -j A", "-d 10.96.0.0/25 -j A"),
        ("-p tcp -m tcp --dport 80 -j A", "-p udp -m udp --dport 80 -j A"),
        ("-p tcp -m tcp --dport 80 -j A", "-p tcp -m tcp --dport 81 -j A"),
        ("-p tcp -j A", "-j A"),
        ("-j A", "-j B"),
        ("-j A", "-g A"),
        ("-j A", ""),
        ("-j REJECT", "-j REJECT --reject-with tcp-reset"),
        ("-j MARK --or-mark 0x4000", "-j MARK --or-mark 0x8000"),
        ("-j MARK --or-mark 0x4000", "-j MARK --set-xmark 0x4000/0xffffffff"),
        ("-j MASQUERADE", "-j MASQUERADE --random-fully"),
        (
            "-m statistic --mode random --probability 0.5000000000 -j A",
            "-m statistic --mode random --probability 0.50000000100 -j A",
        ),
        (
            "-m statistic --mode random --probability 0.0010000000 -j A",
            "-m statistic --mode random --probability 0.0010010010 -j A",
        ),
        (
            "-m recent --name K --rcheck --seconds 60 --reap -j A",
            "-m recent --rcheck --seconds 61 --reap --name K --mask 255.255.255.255 --rsource -j A",
        ),
        (
            "-m recent --name K --rcheck --seconds 60 --reap -j A",
            "-m recent --rcheck --seconds 60 --reap --name K --mask 255.255.255.0 --rsource -j A",
        ),
        (
            "-m recent --name K --rcheck --seconds 60 --reap -j A",
            "-m recent --rcheck --seconds 60 --name K --mask 255.255.255.255 --rsource -j A",
        ),
        ("-m recent --name K --set -j A", "-m recent --update --name K -j A"),
        ("-m recent --name K --set -j A", "-m recent --set --name K --rdest -j A"),
        ("-i cali+ -j A", "-i cali -j A"),
        ("! -o a -j A", "-o a -j A"),
        ("-s 10.0.0.0/31 -j A", "-s 10.0.0.0 -j A"),
        ("-m mark --mark 0x1/0x1 -j A", "-m connmark --mark 0x1/0x1 -j A"),
        ("-p tcp -m tcp --dport 80 -j A", "-p tcp -m tcp --sport 80 -j A"),
        ("-m statistic --mode random --probability 0.5", "-m statistic --mode nth --every 2"),
        ('-m comment --comment "a  b -j A" -j A', '-m comment --comment "a b -j A" -j A'),
        ("-m comment --comment --rsource -j A", "-m comment --comment -m -j A"),
        ("-m comment --comment ! -s ::1 -j A", "! -s ::1 -m comment --comment -j A"),
        ("-m statistic --mode nth --every 2 -j A", "-m statistic --mode nth ! --every 2 -j A"),
        ("-m mark --mark 0x1/0x1 -j A", "-m mark --mark 0x1 -j A"),
        ("-j MARK --or-mark 0x4000", "-j MARK --xor-mark 0x4000"),
        ("-m comment --comment a -j A", "-m comment --comment b -j A"),
        ("-m conntrack --ctstate NEW -j A", "-m conntrack ! --ctstate NEW -j A"),
        ("-j DNAT --to-destination 10.0.0.1:80", "-j DNAT --to-destination 10.0.0.1:81"),
        ("-j DNAT --to-destination 10.0.0.1:80", "-j DNAT --to-destination 10.0.0.1:80 --random"),
    ],
)
def test_rules_with_different_meanings_are_not_equal(first: str, other: str) -> None:
    assert not equal([first], [other])


def test_chains_differ_if_order_or_number_of_rules_differs() -> None:
    assert equal(["-j A", "-j B"], ["-j A", "-j B"])
    assert not equal(["-j A", "-j B"], ["-j B", "-j A"])
    assert not equal(["-j A"], ["-j A", "-j A"])
    assert not equal([], ["-j A"])
    assert not equal(["-j A"], ["what is no rule"])
    assert equal([], [])


# Malformed rules ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "-d",
        "!",
        "-m",
        "-j",
        "-m comment --comment",
        "-m statistic --mode random --probability high -j A",
        "-m statistic --mode random --probability 2 -j A",
        "-j MARK --or-mark many",
        "-m mark --mark x/y -j A",
        '-m comment --comment "open -j A',
        "hello world",
        "ACCEPT",
    ],
)
def test_a_malformed_rule_is_neither_an_empty_rule_nor_a_bare_jump(text: str) -> None:
    assert canonical(text) not in {canonical(""), canonical("-j A")}


@given(st.text(max_size=80))
def test_arbitrary_text_in_a_rule_is_never_ignored(text: str) -> None:
    """Other programs' rules can contain anything."""
    assert not equal(["-j A"], [f"-m other {text} -j A"])
