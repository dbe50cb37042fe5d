"""Tests for the tracer, which simulates a packet's path through an ``iptables-save`` dump.

A path forks at each random match, and at each *condition*: a match that the tracer can't evaluate,
such as an IP set lookup. Probabilities assume that no condition matches. A path on which a
condition does match is listed with probability 0, and is left out of ``default_outcomes``.

``tests/extended/kernel/packets`` checks the tracer against the real kernel.
"""

from __future__ import annotations

from fractions import Fraction

import pytest

from agent.diagnostics.iptables.evaluator import base_chains
from agent.diagnostics.iptables.tables import Tables, read_tables
from agent.diagnostics.trace import tracer
from agent.diagnostics.trace.packet import Host, Packet
from agent.diagnostics.trace.result import Condition, Outcome, PathEnd, Step, Trace
from agent.diagnostics.trace.tracer import BUDGET, TraceLimitError
from agent.errors import ParseError
from agent.state.addresses import contains, split_endpoint
from agent.state.model import Family
from tests.support.fakes.dumps import IPS, rules_for, sample_store, saved
from tests.support.paths import DATA

DUMPS = DATA / "dumps"
HOST = Host(frozenset({"192.0.2.10"}), {"172.17.0.2": "docker0"}.get)
#: The agent's rules for the sample Services, whose endpoints are ``IPS``:
#:
#: - 10.96.0.1 has node port 30080.
#: - 10.96.0.2 has node port 30081, ``externalTrafficPolicy: Local``, and the load balancer IP
#:   198.51.100.2 with the source range 192.0.2.0/24.
#: - 10.96.0.3 has session affinity.
#: - 10.96.0.4 has no endpoints.
PROXY_RULES = read_tables(saved(rules_for(sample_store())), Family.V4)
#: A dump that includes other programs' (foreign) rules, such as Docker's and fail2ban's.
FOREIGN_RULES = read_tables((DUMPS / "iptables-nft.txt").read_text("utf-8"))
THIRD = Fraction(1, 3)


def packet(destination: str, port: int = 80, **fields: object) -> Packet:
    """Build a TCP packet that arrives on eth0 from an external client.

    ``fields`` overrides these defaults. Pass ``interface=""`` for a locally generated packet.
    """
    values: dict[str, object] = {"protocol": "tcp", "source": "203.0.113.7", "interface": "eth0"}
    return Packet(Family.V4, destination=destination, port=port, **(values | fields))  # type: ignore[arg-type]  # values are typed as object


def trace(rules: Tables, sent: Packet, host: Host, budget: int = BUDGET) -> Trace:
    return tracer.trace(base_chains(rules), sent, host, budget=budget)


def outcome_shares(result: Trace) -> dict[tuple[str, str, bool], Fraction]:
    """Map each default outcome, as ``(verdict, endpoint, masqueraded)``, to its probability."""
    return {(o.end.name, o.endpoint, o.masqueraded): o.probability for o in result.default_outcomes}


def possible_verdicts(result: Trace) -> set[PathEnd]:
    """Return every verdict that the packet can get, including those that depend on a condition."""
    return {outcome.end for outcome in result.outcomes}


def tables(*lines: str, table: str = "filter") -> Tables:
    """Parse ``-A CHAIN ...`` lines as one table whose built-in chains have an ACCEPT policy.

    A user-defined chain is declared only if one of the lines appends to it.
    """
    chains = {
        "filter": "INPUT FORWARD OUTPUT",
        "nat": "PREROUTING INPUT OUTPUT POSTROUTING",
        "mangle": "PREROUTING INPUT FORWARD OUTPUT POSTROUTING",
        "raw": "PREROUTING OUTPUT",
    }
    text = [f"*{table}", *(f":{chain} ACCEPT [0:0]" for chain in chains[table].split())]
    user = {line.split()[1] for line in lines} - set(chains[table].split())
    return read_tables("\n".join([*text, *(f":{c} - [0:0]" for c in user), *lines, "COMMIT", ""]))


def test_external_traffic_to_a_cluster_ip_is_masqueraded_and_split_evenly() -> None:
    paths = trace(PROXY_RULES, packet("10.96.0.1"), HOST)

    assert outcome_shares(paths) == {("PASSED", f"{ip}:8080", True): THIRD for ip in IPS}


def test_pod_traffic_is_masqueraded_only_when_it_hairpins() -> None:
    """The client, 10.64.0.1, is also one of the Service's three endpoints."""
    paths = trace(PROXY_RULES, packet("10.96.0.1", source="10.64.0.1", interface="cbr0"), HOST)

    assert outcome_shares(paths) == {
        ("PASSED", "10.64.0.1:8080", True): THIRD,
        ("PASSED", "10.64.0.2:8080", False): THIRD,
        ("PASSED", "10.64.1.3:8080", False): THIRD,
    }


def test_local_traffic_policy_applies_to_external_clients_but_not_to_the_node() -> None:
    """External clients reach the two local endpoints without SNAT. The node reaches all three."""
    outside = trace(PROXY_RULES, packet("192.0.2.10", 30081), HOST)
    node = trace(PROXY_RULES, packet("192.0.2.10", 30081, source="192.0.2.10", interface=""), HOST)

    assert outcome_shares(outside) == {
        ("PASSED", f"{ip}:8080", False): Fraction(1, 2) for ip in IPS[:2]
    }
    assert outcome_shares(node) == {("PASSED", f"{ip}:8080", True): THIRD for ip in IPS}


def test_client_outside_the_source_ranges_is_dropped() -> None:
    (dropped,) = trace(PROXY_RULES, packet("198.51.100.2"), HOST).default_outcomes
    served = trace(PROXY_RULES, packet("198.51.100.2", source="192.0.2.77"), HOST)

    assert dropped.end is PathEnd.DROPPED
    assert str(dropped.by) == "filter KUBE-PROXY-FIREWALL rule 1"
    assert outcome_shares(served) == {
        ("PASSED", f"{ip}:8080", False): Fraction(1, 2) for ip in IPS[:2]
    }


def test_a_service_without_endpoints_is_rejected() -> None:
    """The same REJECT rule applies to forwarded and locally generated packets."""
    for interface in ("eth0", ""):
        (outcome,) = trace(
            PROXY_RULES, packet("10.96.0.4", interface=interface), HOST
        ).default_outcomes
        assert outcome.end is PathEnd.REJECTED
        assert str(outcome.by) == "filter KUBE-SERVICES rule 1"


def test_affinity_adds_a_conditional_path_per_endpoint() -> None:
    """A known client reaches its previous endpoint. A new client gets a random endpoint."""
    result = trace(PROXY_RULES, packet("10.96.0.3"), HOST)
    paths = result.tables[0].paths
    remembered = [
        any(isinstance(step, Condition) and step.affinity_seconds == 10800 for step in steps)
        for steps, _ in paths
    ]

    assert sorted(zip(remembered, [share for _, share in paths], strict=True)) == [
        *[(False, THIRD)] * 3,
        *[(True, 0)] * 3,
    ]
    assert outcome_shares(result) == {("PASSED", f"{ip}:8080", True): THIRD for ip in IPS}


def test_tree_and_flat_layout_give_the_same_outcomes() -> None:
    """The tree layout spreads the rules of KUBE-SERVICES over subchains instead of one list."""
    many = rules_for(sample_store(), layout="tree")
    tree = read_tables(saved(many), Family.V4)

    for destination, port in (("10.96.0.1", 80), ("192.0.2.10", 30080), ("10.96.0.99", 80)):
        sent = packet(destination, port)
        assert outcome_shares(trace(PROXY_RULES, sent, HOST)) == outcome_shares(
            trace(tree, sent, HOST)
        )


def test_packet_from_the_node_to_itself_enters_through_loopback() -> None:
    """After OUTPUT and POSTROUTING, the packet traverses INPUT, where ``-i lo`` matches it."""
    rules = tables("-A INPUT -i lo -p tcp -m tcp --dport 22 -j DROP")
    (outcome,) = trace(rules, packet("192.0.2.10", 22, interface=""), HOST).default_outcomes

    assert (outcome.end, str(outcome.by)) == (PathEnd.DROPPED, "filter INPUT rule 1")


# Other programs' rules -----------------------------------------------------------------------


def test_foreign_drop_and_reject_rules_are_reported() -> None:
    """In the dump, DOCKER-USER drops 203.0.113.66, and fail2ban bans 198.51.100.9 from SSH."""
    banned = packet("10.96.0.1", source="203.0.113.66")
    dropped = {str(outcome.by) for outcome in trace(FOREIGN_RULES, banned, HOST).default_outcomes}
    guessing = packet("192.0.2.10", 22, source="198.51.100.9")
    (rejected,) = trace(FOREIGN_RULES, guessing, HOST).default_outcomes

    assert dropped == {"filter DOCKER-USER rule 1"}
    assert str(rejected.by) == "filter f2b-sshd rule 1"


def test_docker_published_port_is_dnated_unless_the_packet_comes_from_docker0() -> None:
    outside = trace(FOREIGN_RULES, packet("192.0.2.10", 8088), HOST)
    inside = trace(FOREIGN_RULES, packet("192.0.2.10", 8088, interface="docker0"), HOST)

    assert {outcome.endpoint for outcome in outside.outcomes} == {"172.17.0.2:80"}
    assert {outcome.endpoint for outcome in inside.outcomes} == {""}


def test_undecidable_match_forks_the_path() -> None:
    """The tracer can't tell whether a rate limit is exceeded, so it reports both paths."""
    result = trace(
        FOREIGN_RULES, packet("192.0.2.10", 4444, source="192.0.2.3", interface="eth1"), HOST
    )
    (paths,) = [table.paths for table in result.tables if len(table.paths) > 1]
    (may_match, uncertain), (otherwise, certain) = sorted(paths, key=lambda path: path[1])

    assert "--limit 25/sec" in next(s.text for s in may_match if isinstance(s, Condition))
    assert not any(isinstance(step, Condition) for step in otherwise)
    assert (certain, uncertain) == (Fraction(1), Fraction())
    assert possible_verdicts(result) == {PathEnd.PASSED}


def test_notrack_rule_is_reported_as_the_first_step() -> None:
    sent = packet("192.0.2.200", 8472, protocol="udp")
    (steps, _), *_ = trace(FOREIGN_RULES, sent, HOST).tables[0].paths

    assert [step.effect.value for step in steps[:1] if isinstance(step, Step)] == ["not tracked"]


@pytest.mark.parametrize(("source", "is_dnated"), [("203.0.113.7", False), ("203.0.113.8", True)])
def test_untracked_packets_skip_the_nat_table(source: str, *, is_dnated: bool) -> None:
    raw = "*raw\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING -s 203.0.113.7/32 -j NOTRACK\nCOMMIT\n"
    rules = read_tables(raw + saved(rules_for(sample_store())), Family.V4)

    outcomes = trace(rules, packet("10.96.0.1", source=source), HOST).default_outcomes

    assert {outcome.endpoint.endswith(":8080") for outcome in outcomes} == {is_dnated}


def test_foreign_snat_address_is_reported() -> None:
    """The dump has a rule that SNATs packets from 10.200.0.0/16 with ``--mark 0x2/0xf2``."""
    sent = packet("203.0.113.80", source="10.200.1.1", mark=0x2)
    (outcome,) = trace(FOREIGN_RULES, sent, HOST).default_outcomes

    assert outcome.source == "192.0.2.77"


@pytest.mark.parametrize(
    ("lines", "end", "by"),
    [
        (["-A FORWARD -g A", "-A FORWARD -j DROP", "-A A -j RETURN"], "PASSED", None),
        (["-A FORWARD -j A", "-A FORWARD -j DROP", "-A A -j RETURN"], "DROPPED", "FORWARD rule 2"),
        (["-A FORWARD -j A", "-A A -g B", "-A A -j DROP", "-A B -j LOG"], "PASSED", None),
        (["-A FORWARD -p tcp -m multiport --dports 79,80:90 -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -p tcp -m multiport ! --dports 80 -j DROP"], "PASSED", None),
        (["-A FORWARD -p tcp -m tcp --dport 81:90 -j DROP"], "PASSED", None),
        (["-A FORWARD -p tcp -m tcp ! --dport 81 -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -p icmp -j DROP"], "PASSED", None),
        (["-A FORWARD ! -p udp -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -f -j DROP"], "PASSED", None),
        (["-A FORWARD -m state --state NEW -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -m mark --mark 0x10/0xf0 -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -m mark --mark 0x11 -j DROP"], "PASSED", None),
        (["-A FORWARD -i eth+ -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD ! -i eth0 -j DROP"], "PASSED", None),
        (["-A FORWARD -o docker0 -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -o lo -j DROP"], "PASSED", None),
        (
            ["-A FORWARD -m conntrack --ctorigdst 172.17.0.0/16 -j DROP"],
            "DROPPED",
            "FORWARD rule 1",
        ),
        (["-A FORWARD -s 203.0.113.0/255.255.255.0 -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -s 0.0.113.7/0.0.255.255 -j DROP"], "DROPPED", "FORWARD rule 1"),
        (["-A FORWARD -m addrtype --src-type LOCAL -j DROP"], "PASSED", None),
        (["-A FORWARD -m statistic --mode random ! --probability 1.0 -j DROP"], "PASSED", None),
        (
            ["-A FORWARD -j NFLOG --nflog-group 1", "-A FORWARD -j DROP"],
            "DROPPED",
            "FORWARD rule 2",
        ),
        (["-A FORWARD -j A"], "UNKNOWN", "FORWARD rule 1"),
        (["-A FORWARD -j NFQUEUE --queue-num 0", "-A FORWARD -j DROP"], "PASSED", None),
    ],
)
def test_foreign_matches_and_targets_are_evaluated(
    lines: list[str], end: str, by: str | None
) -> None:
    """The expected verdicts follow iptables-extensions(8). ``by`` is the deciding rule, if any."""
    sent = packet("172.17.0.2", mark=0x10)
    (outcome,) = trace(tables(*lines), sent, HOST).default_outcomes

    assert outcome.end.name == end
    assert (str(outcome.by) if outcome.by else None) == (f"filter {by}" if by else None)


@pytest.mark.parametrize(
    ("target", "mark"),
    [
        ("MARK --set-xmark 0x4/0x4", 0x14),
        ("MARK --set-xmark 0x4/0xffffffff", 0x4),
        ("MARK --set-xmark 0x10/0x0", 0x0),
        ("MARK --set-xmark 0x0/0x10", 0x0),
        ("MARK --set-mark 0x3/0xf", 0x13),
        ("MARK --and-mark 0xf0", 0x10),
        ("CONNMARK --restore-mark --nfmask 0xffffffff --ctmask 0xffffffff", 0x0),
        ("CONNMARK --save-mark --nfmask 0xffffffff --ctmask 0xffffffff", 0x10),
    ],
)
def test_marks_are_set_as_the_kernel_does(target: str, mark: int) -> None:
    """``target`` must change the packet's mark from 0x10 to ``mark``.

    A second rule checks the result by dropping packets with any other mark.
    """
    rules = tables(
        f"-A PREROUTING -j {target}",
        f"-A PREROUTING -m mark ! --mark {mark:#x} -j DROP",
        table="mangle",
    )
    (outcome,) = trace(rules, packet("172.17.0.2", mark=0x10), HOST).default_outcomes

    assert outcome.end is PathEnd.PASSED


@pytest.mark.parametrize(
    ("target", "endpoint"),
    [
        ("DNAT --to-destination 10.0.0.9", "10.0.0.9:80"),
        ("DNAT --to-destination 10.0.0.9:99 --random", "10.0.0.9:99"),
        ("REDIRECT --to-ports 8080", "127.0.0.1:8080"),
        ("REDIRECT", "127.0.0.1:80"),
    ],
)
def test_foreign_dnat_and_redirect_set_the_endpoint(target: str, endpoint: str) -> None:
    """A target that specifies no port keeps the packet's destination port, 80."""
    rules = tables(f"-A PREROUTING -p tcp -j {target}", table="nat")
    (outcome,) = trace(rules, packet("192.0.2.10"), HOST).default_outcomes

    assert outcome.endpoint == endpoint


def test_dnat_to_an_ip_range_has_an_unknown_outcome() -> None:
    """The rules alone don't determine which IP in the range the kernel picks."""
    rules = tables("-A PREROUTING -j DNAT --to-destination 10.0.0.1-10.0.0.9", table="nat")
    (outcome,) = trace(rules, packet("192.0.2.10"), HOST).default_outcomes

    assert (outcome.end, outcome.why) == (
        PathEnd.UNKNOWN,
        "which of 10.0.0.1-10.0.0.9 is selected",
    )


def test_chain_policy_applies_if_no_rule_decides() -> None:
    rules = read_tables("*filter\n:FORWARD DROP [0:0]\nCOMMIT\n")
    (outcome,) = trace(rules, packet("172.17.0.2"), HOST).default_outcomes

    assert (outcome.end, str(outcome.by)) == (PathEnd.DROPPED, "filter FORWARD policy")


def test_conditions_that_make_no_difference_are_left_out() -> None:
    """An IP set lookup doesn't fork the path if it only decides whether the packet is logged."""
    rules = tables(
        "-A FORWARD -m set --match-set a src -j A",
        "-A A -m set --match-set b src -j LOG",
        "-A A -j RETURN",
    )
    result = trace(rules, packet("172.17.0.2"), HOST)

    assert result == Trace([], [Outcome(PathEnd.PASSED, probability=Fraction(1))])


def test_equal_paths_are_merged_within_a_table() -> None:
    """Paths that fork and then rejoin are merged, so that their number doesn't grow exponentially.

    Fifty conditional jumps, each to a chain that may drop the packet, must yield 51 paths instead
    of 2^50: one per DROP rule, and one on which the packet passes.
    """
    lines = [f"-A FORWARD -m set --match-set s{n} src -j C{n}" for n in range(50)]
    lines += [f"-A C{n} -m set --match-set t{n} src -j DROP" for n in range(50)]
    result = trace(tables(*lines), packet("172.17.0.2"), HOST)

    assert possible_verdicts(result) == {PathEnd.PASSED, PathEnd.DROPPED}
    assert len(result.tables[0].paths) == 51


def test_equal_packets_are_merged_between_tables() -> None:
    """If all paths through a table leave the packet the same, the next table is traced only once.

    The packet traverses six built-in chains with 13 paths each: 12 conditional ACCEPT rules and the
    policy. Without merging, there would be 13^6 paths.
    """
    chains = {"mangle": "PREROUTING FORWARD POSTROUTING", "filter": "FORWARD"}
    chains["nat"] = "PREROUTING POSTROUTING"
    lines = []
    for table, names in chains.items():
        lines += [f"*{table}", *(f":{name} ACCEPT" for name in names.split())]
        for name in names.split():
            lines += [f"-A {name} -m set --match-set s{n} src -j ACCEPT" for n in range(12)]
        lines += ["COMMIT", ""]
    result = trace(read_tables("\n".join(lines), Family.V4), packet("172.17.0.2"), HOST)

    assert result.outcomes == [Outcome(PathEnd.PASSED, probability=Fraction(1))]
    assert [len(table.paths) for table in result.tables] == [13] * 6


def test_loop_or_exceeded_budget_is_an_error() -> None:
    for jump in ("-j", "-g"):
        loop = tables("-A FORWARD -j A", f"-A A {jump} B", f"-A B {jump} A")
        with pytest.raises(TraceLimitError):
            trace(loop, packet("172.17.0.2"), HOST, budget=1000)
    with pytest.raises(TraceLimitError):
        trace(PROXY_RULES, packet("10.96.0.1"), HOST, budget=5)


@pytest.mark.parametrize("comment", ["--- block all ---", "-m", "-p", "-f"])
def test_comment_that_looks_like_an_option_does_not_affect_the_match(comment: str) -> None:
    rules = tables(f'-A FORWARD -m comment --comment "{comment}" -j DROP')

    assert possible_verdicts(trace(rules, packet("172.17.0.2"), HOST)) == {PathEnd.DROPPED}


def test_invalid_address_is_an_error_that_names_the_rule() -> None:
    rules = tables("-A FORWARD -s fe80::no -j DROP")

    with pytest.raises(ParseError, match="filter FORWARD rule 1: 'fe80::no' is not an address"):
        trace(rules, packet("172.17.0.2"), HOST)


def test_probability_on_the_last_endpoint_rule_lets_packets_miss_dnat() -> None:
    """A third of the packets reach the last rule. If it matches only half, 1/6 get no endpoint."""
    text = saved(rules_for(sample_store()))
    broken = text.replace(
        "-j KUBE-SEP-43AHXAV7RWTHCVFD",
        "-m statistic --mode random --probability 0.50000000000 -j KUBE-SEP-43AHXAV7RWTHCVFD",
    )
    outcomes = trace(read_tables(broken, Family.V4), packet("10.96.0.1"), HOST).default_outcomes

    assert sum(outcome.probability for outcome in outcomes if not outcome.endpoint) == Fraction(
        1, 6
    )
    assert sum(outcome.probability for outcome in outcomes) == 1


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("10.0.0.1:80", ("10.0.0.1", 80)),
        ("[fd00::1]:80", ("fd00::1", 80)),
        ("fd00::1", ("fd00::1", 0)),
        ("10.0.0.1", ("10.0.0.1", 0)),
        ("[fd00::1]", ("fd00::1", 0)),
    ],
)
def test_endpoint_is_split_into_address_and_port(text: str, parts: tuple[str, int]) -> None:
    assert split_endpoint(text) == parts


def test_contains_supports_prefixes_and_arbitrary_masks() -> None:
    assert contains("10.0.0.0/8", "10.255.0.1")
    assert not contains("10.0.0.0/9", "10.255.0.1")
    assert contains("0.0.0.7/0.0.0.255", "192.0.2.7")
    assert contains("fd00::/64", "fd00::9")


@pytest.mark.parametrize(("field", "expected"), [("src", True), ("dst", False)])
def test_only_source_lookups_depend_on_a_client_set(field: str, *, expected: bool) -> None:
    rules = tables(f"-A FORWARD -m set --match-set a {field} -j DROP")

    assert trace(rules, packet("172.17.0.2"), HOST).depends_on_client_set is expected


@pytest.mark.parametrize(
    ("rules", "can_drop"),
    [
        (["FORWARD -i eth0 -j A", "A -i eth1 -j DROP"], False),
        (["FORWARD -o eth0 -j A", "A ! -o eth+ -j DROP"], False),
        (["FORWARD -i eth+ -j ACCEPT", "FORWARD -i eth0 -j DROP"], False),
        (["FORWARD -i eth0 -j ACCEPT", "FORWARD ! -i eth0 -j ACCEPT", "FORWARD -j DROP"], False),
        (["FORWARD -s 10.0.0.0/8 -j A", "A -s 192.168.0.0/16 -j DROP"], False),
        (["FORWARD -m set --match-set a src -j A", "A -m set ! --match-set a src -j DROP"], False),
        (["FORWARD -m set --match-set a src -j A", "A -m set ! --match-set b src -j DROP"], True),
        (["FORWARD -s 10.0.0.0/8 -j A", "A -s 10.1.0.0/16 -j DROP"], True),
        (["FORWARD -i eth1 -j ACCEPT", "FORWARD -i eth10 -j DROP"], True),
        (["FORWARD -i eth0 -o eth1 -j ACCEPT", "FORWARD -i eth0 -j DROP"], True),
        (["FORWARD -i eth0 -j A", "A -j RETURN", "FORWARD -i eth0 -j DROP"], True),
    ],
)
def test_a_path_is_followed_only_if_its_conditions_can_all_hold(
    rules: list[str], *, can_drop: bool
) -> None:
    any_client = packet("10.64.0.1", interface=None, source_avoids=())

    result = trace(tables(*(f"-A {rule}" for rule in rules)), any_client, HOST)

    assert (PathEnd.DROPPED in possible_verdicts(result)) is can_drop


def test_conditions_cannot_contradict_those_in_an_earlier_table() -> None:
    rules = tables("-A FORWARD -i eth1 -m mark --mark 0x1 -j DROP")
    marking = tables("-A PREROUTING -i eth0 -j MARK --set-xmark 0x1/0x1", table="mangle")
    rules.tables |= marking.tables

    result = trace(rules, packet("10.64.0.1", interface=None), HOST)

    assert possible_verdicts(result) == {PathEnd.PASSED}
