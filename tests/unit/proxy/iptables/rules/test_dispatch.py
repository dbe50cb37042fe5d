"""Test the layout of *dispatch chains*, such as KUBE-SERVICES, which match packets to Services.

In the *flat* layout, each dispatch chain is a single list. In the *tree* layout, a chain with more
than 32 rules is split. Its rules are grouped by the first hex digit in which their destinations
(IP, protocol and port) differ. For example, the rules for 10.96.7.0-31 form two groups:
10.96.7.0/28 and 10.96.7.16/28. Each group moves to a *branch* chain that the parent jumps to,
unless the group has only one or two rules.

A rule's *owner* is the Service port that it belongs to, or None for a jump to a branch.
"""

import ipaddress
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.proxy.iptables.rules import dispatch as dispatching
from agent.proxy.iptables.rules.dispatch import ChainId, Dispatch, OwnedRules, Owner
from agent.proxy.iptables.rules.service_chains import DispatchChain, DispatchRule
from tests.support.decoded import key

ROOT_CHAINS = {place.value for place in DispatchChain}
NAT, FIREWALL = ("nat", "KUBE-SERVICES"), ("filter", "KUBE-PROXY-FIREWALL")
NODE_PORTS = ("filter", "KUBE-NODEPORTS")
#: The branches for 10.96.7.0/28 and 10.96.7.16/28. The hashes in the names were computed
#: independently. LOW uses base32(sha256("nat/KUBE-SERVICES" + "address a60070/28 depth 1")), where
#: 0xa60070 is the first 28 bits of 10.96.7.0.
LOW, HIGH = ("nat", "KUBE-SVC-TREE-DHLME33IJJ5VXE"), ("nat", "KUBE-SVC-TREE-FDSGZBNNMZUEHX")
#: The branches for the node ports 30000-30015 and 30016-30031.
PORTS_LOW, PORTS_HIGH = (
    ("filter", "KUBE-SVC-TREE-Y4UXTONLR4WHZN"),
    ("filter", "KUBE-SVC-TREE-OR2USJCV6UDNWH"),
)


def owner(name: str) -> Owner:
    return (key(name), "http", "tcp")


def make_rule(
    text: str,
    address: str = "10.96.0.1",
    place: DispatchChain = DispatchChain.NAT_SERVICES,
    port: int = 80,
    protocol: str = "tcp",
) -> DispatchRule:
    return DispatchRule(place, address, protocol, port, text, is_cluster_ip=bool(address))


@pytest.fixture(params=[False, True], ids=["flat", "tree"])
def dispatch(request: pytest.FixtureRequest) -> Dispatch:
    """Return an empty IPv4 ``Dispatch``, once for each layout."""
    return Dispatch(32, tree=request.param)


def test_all_dispatch_chains_are_initially_reported_as_changed(dispatch: Dispatch) -> None:
    """The six top-level chains must be created even if they have no rules."""
    assert dispatch.take_changed() == ROOT_CHAINS
    assert dispatch.take_changed() == set()
    assert set(dispatch.chains()) == ROOT_CHAINS
    assert [dispatch.rules(chain) for chain in ROOT_CHAINS] == [[]] * 6
    assert (dispatch.count("nat"), dispatch.count("filter")) == (0, 0)


def test_put_replaces_the_rules_of_an_owner(dispatch: Dispatch) -> None:
    """Each ``put`` updates the per-table rule counts, and marks only modified chains as changed."""
    a, b = owner("a"), owner("b")
    dispatch.take_changed()
    dispatch.put(b, (make_rule("b", "10.96.0.2"),))
    dispatch.put(
        a,
        (
            make_rule("one"),
            make_rule("drop", place=DispatchChain.FIREWALL),
        ),
    )
    assert dispatch.take_changed() == {NAT, FIREWALL}
    assert dispatch.rules(NAT) == [(a, "one"), (b, "b")]
    assert dispatch.rules(FIREWALL) == [(a, "drop")]
    assert dispatch.rules(("filter", "KUBE-SERVICES")) == []
    assert (dispatch.count("nat"), dispatch.count("filter")) == (2, 1)

    dispatch.put(
        a,
        (
            make_rule("one"),
            make_rule("two"),
            make_rule("three"),
        ),
    )
    assert dispatch.take_changed() == {NAT, FIREWALL}
    assert dispatch.rules(NAT) == [(a, "one"), (a, "two"), (a, "three"), (b, "b")]
    assert dispatch.rules(FIREWALL) == []
    assert (dispatch.count("nat"), dispatch.count("filter")) == (4, 0)

    dispatch.put(
        a,
        (
            make_rule("one"),
            make_rule("two"),
            make_rule("three"),
        ),
    )
    assert dispatch.take_changed() == set()
    assert dispatch.count("nat") == 4
    dispatch.put(b, ())
    dispatch.put(b, ())
    assert dispatch.take_changed() == {NAT}
    assert dispatch.rules(NAT) == [(a, "one"), (a, "two"), (a, "three")]
    dispatch.put(a, ())
    assert dispatch.rules(NAT) == []
    assert (dispatch.count("nat"), dispatch.count("filter")) == (0, 0)


@pytest.mark.parametrize("chain", [("nat", "KUBE-SVC-TREE-X"), ("mangle", "KUBE-SERVICES")])
def test_unknown_chain_is_an_error(dispatch: Dispatch, chain: tuple[str, str]) -> None:
    with pytest.raises((KeyError, ValueError), match=chain[1]):
        dispatch.rules(chain)


def tree(place: DispatchChain, *addresses: tuple[str, int], bits: int = 32) -> Dispatch:
    """Build a tree in the chain ``place``, with one TCP rule for each ``(IP, port)`` pair.

    The rules are ``rule 0``, ``rule 1``, ..., and belong to the Services ``s00``, ``s01``, ...
    """
    dispatch = Dispatch(bits, tree=True)
    for n, (address, port) in enumerate(addresses):
        dispatch.put(owner(f"s{n:02d}"), (make_rule(f"rule {n}", address, place, port),))
    return dispatch


def test_tree_splits_rules_by_address() -> None:
    """Of 33 consecutive IPs, 32 fill two /28 branches. The last stays in the parent chain."""
    dispatch = tree(DispatchChain.NAT_SERVICES, *((f"10.96.7.{n}", 80) for n in range(33)))

    assert dispatch.take_changed() == ROOT_CHAINS | {LOW, HIGH}
    assert set(dispatch.chains()) == ROOT_CHAINS | {LOW, HIGH}
    assert dispatch.rules(NAT) == [
        (None, f"-d 10.96.7.0/28 -j {LOW[1]}"),
        (None, f"-d 10.96.7.16/28 -j {HIGH[1]}"),
        (owner("s32"), "rule 32"),
    ]
    assert dispatch.rules(HIGH) == [(owner(f"s{n}"), f"rule {n}") for n in range(16, 32)]
    assert (dispatch.count("nat"), dispatch.count("filter")) == (35, 0)


def test_removed_and_recreated_branches_are_reported_once() -> None:
    """Branches disappear when a chain shrinks to 32 rules, and come back when it grows to 33."""
    dispatch = tree(DispatchChain.NAT_SERVICES, *((f"10.96.7.{n}", 80) for n in range(33)))
    dispatch.take_changed()
    dispatch.put(owner("s32"), ())
    assert dispatch.count("nat") == 32
    assert dispatch.take_changed() == {NAT, LOW, HIGH}
    assert set(dispatch.chains()) == ROOT_CHAINS
    assert dispatch.take_changed() == set()

    for _ in range(2):
        dispatch.put(owner("s32"), (make_rule("rule 32", "10.96.7.32"),))
        assert dispatch.count("nat") == 35
        dispatch.put(owner("s32"), ())
        assert dispatch.count("nat") == 32
    assert dispatch.take_changed() == {NAT, LOW, HIGH}
    dispatch.put(owner("s32"), (make_rule("rule 32", "10.96.7.32"),))
    dispatch.take_changed()
    dispatch.put(owner("s32"), ())
    assert dispatch.count("nat") == 32
    dispatch.put(owner("s32"), (make_rule("rule 32", "10.96.7.32"),))
    assert dispatch.take_changed() == {NAT, LOW, HIGH}


def test_tree_splits_rules_without_an_address_by_port() -> None:
    """Node port rules don't specify a destination IP, and are placed after the rules that do."""
    dispatch = tree(DispatchChain.NODEPORTS, *(("", 30000 + n) for n in range(33)))
    dispatch.put(owner("x"), (make_rule("x", place=DispatchChain.NODEPORTS),))

    assert dispatch.rules(NODE_PORTS) == [
        (owner("x"), "x"),
        (None, f"-m tcp -p tcp --dport 30000:30015 -j {PORTS_LOW[1]}"),
        (None, f"-m tcp -p tcp --dport 30016:30031 -j {PORTS_HIGH[1]}"),
        (owner("s32"), "rule 32"),
    ]
    assert dispatch.take_changed() == ROOT_CHAINS | {PORTS_LOW, PORTS_HIGH}
    assert (dispatch.count("nat"), dispatch.count("filter")) == (0, 36)


def test_only_chains_that_differ_are_reported_as_changed() -> None:
    """Merely reordering an owner's rules is not a change: the tree sorts them by destination."""
    dispatch = tree(DispatchChain.NAT_SERVICES, *((f"10.96.7.{n}", 80) for n in range(33)))
    both = (make_rule("rule 0", "10.96.7.0"), make_rule("more", "10.96.7.20"))
    dispatch.take_changed()
    dispatch.put(owner("s00"), both)
    assert dispatch.take_changed() == {HIGH}
    dispatch.put(owner("s00"), both[::-1])
    assert dispatch.take_changed() == set()
    assert dispatch.rules(HIGH)[4:6] == [(owner("s00"), "more"), (owner("s20"), "rule 20")]
    dispatch.put(owner("s00"), (make_rule("other", "10.96.7.0"),))
    assert dispatch.take_changed() == {LOW, HIGH}
    assert dispatch.count("nat") == 35


def matches(rules: OwnedRules) -> list[str]:
    """Return the text of each rule, without its ``-j TARGET``."""
    return [text.partition(" -j ")[0] for _, text in rules]


def branch_rules(dispatch: Dispatch, jump: str) -> OwnedRules:
    """Find the only rule that contains ``jump``, and return the rules of its target nat chain."""
    (text,) = [
        text for chain in dispatch.chains() for _, text in dispatch.rules(chain) if jump in text
    ]
    return dispatch.rules(("nat", text.rpartition(" ")[2]))


def test_ports_of_one_address_are_split_by_protocol_and_range() -> None:
    """When one IP has many ports, each protocol gets a branch.

    The TCP branch, with 40 rules, is still too long, so it is split into ranges of 16 ports.
    """
    dispatch = tree(DispatchChain.NAT_SERVICES, *(("10.96.0.1", 4096 + n) for n in range(40)))
    for port in range(3):
        dispatch.put(owner(f"u{port}"), (make_rule("udp", port=port + 1, protocol="udp"),))

    assert matches(dispatch.rules(NAT)) == [
        "-m tcp -p tcp -d 10.96.0.1",
        "-m udp -p udp -d 10.96.0.1",
    ]
    assert matches(branch_rules(dispatch, "-m tcp -p tcp -d 10.96.0.1 -j")) == [
        f"-m tcp -p tcp -d 10.96.0.1 --dport {first}:{first + 15}" for first in (4096, 4112, 4128)
    ]
    assert [text for _, text in branch_rules(dispatch, "4128:4143")] == [
        f"rule {n}" for n in range(32, 40)
    ]


def test_ipv6_branches_match_compressed_prefixes() -> None:
    dispatch = tree(
        DispatchChain.NAT_SERVICES, *((f"fd00::{n:x}", 80) for n in range(1, 40)), bits=128
    )

    assert matches(dispatch.rules(NAT)) == ["-d fd00::/124", "-d fd00::10/124", "-d fd00::20/124"]


def test_rules_for_one_destination_are_never_split() -> None:
    """Rules with the same IP, protocol and port stay together, even if there are more than 32."""
    dispatch = Dispatch(32, tree=True)
    dispatch.put(owner("a"), tuple(make_rule(f"rule {n}") for n in range(50)))

    assert [text for _, text in dispatch.rules(NAT)] == [f"rule {n}" for n in range(50)]


def test_branch_for_a_single_port_has_no_port_range() -> None:
    with mock.patch.multiple(dispatching, MAX_CHAIN_RULES=2, MAX_INLINE_RULES=1):
        dispatch = tree(
            DispatchChain.NAT_SERVICES, ("10.0.0.1", 80), ("10.0.0.1", 80), ("10.0.0.1", 81)
        )

        assert matches(dispatch.rules(NAT)) == ["-m tcp -p tcp -d 10.0.0.1 --dport 80", "rule 2"]


@pytest.mark.parametrize("tree_first", [True, False])
def test_switching_the_layout_reports_the_changed_chains(*, tree_first: bool) -> None:
    dispatch = tree(DispatchChain.NAT_SERVICES, *((f"10.96.7.{n}", 80) for n in range(33)))
    dispatch.use_tree(tree=tree_first)
    dispatch.take_changed()
    dispatch.use_tree(tree=not tree_first)

    assert dispatch.take_changed() == {NAT, LOW, HIGH}
    assert dispatch.count("nat") == (33 if tree_first else 35)


ADDRESSES = st.sampled_from(["", *(f"10.{a}.0.{b}" for a in (0, 96, 97) for b in (1, 2, 17, 200))])
RULES = st.tuples(ADDRESSES, st.sampled_from([53, 80, 8080]), st.sampled_from(["tcp", "udp"]))
#: Sequences of updates. Each is (all rules that should now exist, whether to check the tree).
HISTORIES = st.lists(st.tuples(st.sets(RULES, max_size=30), st.booleans()), max_size=6)


def put(dispatch: Dispatch, rule: tuple[str, int, str], *, present: bool = True) -> None:
    """Add or remove the rule for an ``(IP, port, protocol)``. Each rule has a separate owner."""
    address, port, protocol = rule
    dispatch_rule = make_rule(str(rule), address, port=port, protocol=protocol)
    dispatch.put(owner(str(rule)), (dispatch_rule,) if present else ())


@given(HISTORIES, st.integers(1, 4), st.integers(0, 2))
def test_the_tree_depends_only_on_the_rules(
    history: list[tuple[set[tuple[str, int, str]], bool]], limit: int, inline: int
) -> None:
    """After any sequence of additions and removals, the tree equals one built from scratch.

    The test keeps its own copy of the tree, and updates only the chains that ``take_changed``
    reports. Comparing that copy with a fresh tree therefore also catches unreported changes. Each
    rule must appear once, and exactly one rule must jump to each branch.
    """
    with mock.patch.multiple(dispatching, MAX_CHAIN_RULES=limit, MAX_INLINE_RULES=inline):
        grown, known = Dispatch(32, tree=True), set[tuple[str, int, str]]()
        seen: dict[ChainId, OwnedRules] = {}
        for rules, take in history:
            for rule in rules ^ known:
                put(grown, rule, present=rule in rules)
            known = rules
            if not take:
                continue
            changed, present = grown.take_changed(), set(grown.chains())
            seen = {
                chain: chain_rules for chain, chain_rules in seen.items() if chain not in changed
            }
            seen |= {chain: grown.rules(chain) for chain in changed & present}
            fresh = Dispatch(32, tree=True)
            for rule in rules:
                put(fresh, rule)
            every = [one for chain_rules in seen.values() for one in chain_rules]

            assert seen == {chain: fresh.rules(chain) for chain in fresh.chains()}
            assert sorted(text for of, text in every if of) == sorted(map(str, rules))
            jumps = [text.rpartition(" ")[2] for of, text in every if not of]
            assert sorted(jumps) == sorted(name for _, name in present - ROOT_CHAINS)


def depths(dispatch: Dispatch, chain: ChainId = NAT, depth: int = 0) -> dict[ChainId, int]:
    """Map ``chain`` and each branch below it to its number of jumps from the root."""
    found = {chain: depth}
    for of, text in dispatch.rules(chain):
        if of is None:
            found |= depths(dispatch, (chain[0], text.rpartition(" ")[2]), depth + 1)
    return found


#: 40 ports of one IP, and an IP that differs from it for each of its eight hex digits.
DEEP = [
    *(("17.17.17.17", port) for port in range(1, 41)),
    *((str(ipaddress.ip_address(0x11111111 ^ 2 << 4 * digit)), 80) for digit in range(8)),
]


def test_tree_has_at_most_six_levels_of_branches() -> None:
    assert max(depths(tree(DispatchChain.NAT_SERVICES, *DEEP)).values()) == 6


def test_a_branch_never_changes_its_depth() -> None:
    """Otherwise, old and new branches could add up to a deeper tree in the middle of an update."""
    before = depths(tree(DispatchChain.NAT_SERVICES, *DEEP[:-1]))
    after = depths(tree(DispatchChain.NAT_SERVICES, *DEEP))

    assert all(before[chain] == after[chain] for chain in before.keys() & after)


def crowded() -> Dispatch:
    """Return ``DEEP`` with 1,200 ports instead of 40, which all end up at the maximum depth."""
    ports = (("17.17.17.17", port) for port in range(2, 1202))
    return tree(DispatchChain.NAT_SERVICES, *ports, *DEEP[40:])


def pages(dispatch: Dispatch) -> dict[ChainId, OwnedRules]:
    return {chain: dispatch.rules(chain) for chain, depth in depths(dispatch).items() if depth == 6}


def test_a_long_branch_at_the_maximum_depth_is_divided_into_pages() -> None:
    """The last page also gets the two IPs that differ only in the last two hex digits."""
    assert [len(rules) for rules in pages(crowded()).values()] == [500, 500, 202]


def test_pages_with_the_same_rules_are_separate_chains() -> None:
    """The API server accepts a Service that lists the same external IP any number of times."""
    dispatch = tree(DispatchChain.NAT_SERVICES, *DEEP[40:])
    dispatch.put(owner("twins"), (make_rule("twin", "17.17.17.17"),) * 1500)

    assert [len(rules) for rules in pages(dispatch).values()] == [500, 500, 500, 2]


def test_the_trunk_leads_to_the_page_with_the_first_services_rule() -> None:
    dispatch = crowded()
    levels = depths(dispatch)
    trunk = sorted(dispatch.trunk(), key=levels.__getitem__)

    assert [levels[chain] for chain in trunk] == [1, 2, 3, 4, 5, 6]
    assert (owner("s00"), "rule 0") in dispatch.rules(trunk[-1])


def test_every_page_gets_the_packets_for_the_whole_branch() -> None:
    dispatch = crowded()
    (parent,) = (chain for chain, depth in depths(dispatch).items() if depth == 5)

    assert matches(dispatch.rules(parent)).count("-d 17.17.17.0/24") == 3


def test_pages_whose_rules_shift_are_replaced_with_new_ones() -> None:
    """Rewriting them one after another would briefly hide the rules that move between them."""
    dispatch = crowded()
    before = pages(dispatch)
    dispatch.take_changed()
    dispatch.put(owner("first"), (make_rule("first", "17.17.17.17", port=1),))

    assert before.keys() <= dispatch.take_changed() - dispatch.chains()
