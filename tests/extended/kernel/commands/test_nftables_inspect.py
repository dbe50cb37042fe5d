"""Test how the diagnostic commands diff onenth's nftables table and read its counters.

The rules are loaded into the kernel and listed with nft, which often prints them differently from
how they were written.
"""

from __future__ import annotations

import contextlib
import socket
from typing import TYPE_CHECKING

import pytest

from agent.diagnostics.nftables.diff import diff_table, table_finding
from agent.diagnostics.top.nftables import Table, read_counters
from agent.nft.listing import canonical
from tests.support.netns.nftables_cases import compile_case
from tests.support.objects import endpoint_slice, service
from tests.support.parity_cases import golden_file, load_cases
from tests.support.table_updates import TableUpdates

if TYPE_CHECKING:
    from agent.diagnostics.checks.changes import Change
    from agent.modes.nftables.rules.table_content import DesiredTable
    from agent.testbed.namespaces import Namespace

#: The kube-proxy parity tests have many recorded cluster states. Use only every Nth one here.
CASE_STRIDE = 20


def changes(namespace: Namespace, rules: DesiredTable) -> list[Change]:
    """Return the differences between the namespace's onenth table and the desired ``rules``."""
    family = rules.node.family.nft_name
    listed = namespace.run(["nft", "list", "table", family, "onenth"], check=False).stdout
    return list(diff_table(rules, Table(listed)))


def test_diff_of_a_freshly_written_table_is_empty(namespace: Namespace) -> None:
    """The way that nft reformats rules and elements must not be mistaken for a change."""
    different = {}
    for case in load_cases(golden_file())[::CASE_STRIDE]:
        rules = compile_case(case)
        namespace.run(["nft", "flush", "ruleset"])
        namespace.run(["nft", "-f", "-"], stdin=rules.full_sync_commands())
        if differences := changes(namespace, rules):
            different[case["name"]] = differences

    assert different == {}


def test_findings_name_the_service_and_the_actual_or_expected_rule(namespace: Namespace) -> None:
    """Simulate another program that deletes a map element, and adds a chain and a rule."""
    case = next(
        case
        for case in load_cases(golden_file())
        if compile_case(case).content().elements["services"]
    )
    rules = compile_case(case)
    service, element = next(
        (str(key), f"{address} : {verdict}")
        for key, content in rules.services.items()
        for address, verdict in content.elements.get("services", {}).items()
    )
    ip = rules.node.family.nft_name
    namespace.run(["nft", "-f", "-"], stdin=rules.full_sync_commands())
    for command in (
        f"delete element {ip} onenth services {{ {element.partition(' : ')[0]} }}",
        f"add chain {ip} onenth foreign",
        f"add rule {ip} onenth translate drop",
    ):
        namespace.run(["nft", command])
    differences = changes(namespace, rules)
    findings = [table_finding(rules.node.family, change) for change in differences]

    assert [
        (finding.kind.value, finding.chain, finding.service, finding.rule, finding.expected)
        for finding in findings
    ] == [
        ("chain-unexpected", "foreign", "", "", ""),
        ("rule-missing", "services", service, "", element),
        ("rule-unexpected", "translate", "", "drop", ""),
    ]


@pytest.mark.parametrize(("external_ips", "tested"), [(0, 0), (9, 30)])
def test_connections_are_counted_by_endpoint(
    namespace: Namespace, external_ips: int, tested: int
) -> None:
    """The per-endpoint counters add up to the 30 connections that the test makes.

    ``onenth top`` also checks that connections are evenly distributed, but it can only compare
    counters that started at the same time. ``tested`` is the number of connections that this check
    covers on the first reading.

    With nine external IPs, the Service gets its own chain. The chain's counters start together, so
    all 30 connections are covered. Without external IPs, the counters are on map elements, which
    may have been added at different times, so no connections are covered.
    """
    updates, obj = TableUpdates(), service("a", "10.96.0.1")
    obj["spec"]["externalIPs"] = [f"198.51.100.{number}" for number in range(external_ips)]
    updates.put(obj, endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"))
    namespace.run(["nft", "-f", "-"], stdin=updates.rules.full_sync_commands())
    for address in ("192.0.2.10", "10.64.1.1", "10.64.1.2"):
        namespace.run(["ip", "address", "add", f"{address}/32", "dev", "lo"])
    namespace.run(["ip", "route", "add", "10.96.0.0/16", "dev", "lo"])

    def connect() -> None:
        for _ in range(30):
            with contextlib.suppress(ConnectionRefusedError):  # no endpoint listens
                socket.create_connection(("10.96.0.1", 80), timeout=5)

    namespace.call(connect)
    listing = Table(namespace.run(["nft", "list", "table", "ip", "onenth"]).stdout)
    counters, services = read_counters(listing)
    (chain,) = counters.values()

    assert services["tcp", "10.96.0.1", 80] == "default/a"
    assert (chain.service, chain.protocol, chain.local) == ("default/a", "tcp", False)
    assert chain.endpoints == ("10.64.1.1:8080", "10.64.1.2:8080")
    assert min(chain.counters[:2]) > 0
    assert sum(chain.counters) == 30
    assert sum(chain.after(None).tested) == tested


def test_diff_reports_an_endpoint_with_an_unreachable_index(namespace: Namespace) -> None:
    """The rules select one of two endpoints by looking up a random index, 0 or 1, in a map.

    The test changes one endpoint's index from 1 to 7, so that the endpoint is never selected.
    """
    updates = TableUpdates()
    updates.put(service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"))
    namespace.run(
        ["nft", "-f", "-"], stdin=updates.rules.full_sync_commands().replace(" . 1 :", " . 7 :")
    )

    (change,) = changes(namespace, updates.rules)

    assert [rule.text for rule in change.removed] == ["10.96.0.1 . 80 . 7 : 10.64.1.2 . 8080"]


@pytest.mark.parametrize(
    "rule",
    [
        "ip saddr != { 10.0.0.9/32, 10.0.0.10/32 } drop",
        "ip saddr != { 10.0.0.0/24, 10.0.1.0/25, 192.168.0.0/16 } drop",
        "ip6 saddr != { fd00:1d::/64, fd00:1d:0:1::/65 } drop",
        "meta mark & 0x80000000 != 0 drop",
    ],
)
def test_rules_that_nft_rewrites_as_ranges_or_prefixes_compare_equal(
    namespace: Namespace, rule: str
) -> None:
    """A rule must compare equal to nft's listing of it, even if nft changes the notation.

    For example, nft prints ``10.0.0.9/32, 10.0.0.10/32`` as ``10.0.0.9-10.0.0.10``, and the mask
    ``& 0x80000000`` as the prefix length ``/1``.
    """
    namespace.run(["nft", f"add table inet t; add chain inet t c; add rule inet t c {rule}"])

    (listed,) = Table(namespace.run(["nft", "list", "ruleset"]).stdout).chains["c"]

    assert canonical(listed) == canonical(rule)


@pytest.mark.parametrize(
    ("old", "new", "removed"),
    [
        ("forward priority 0", "forward priority 5", "type filter hook forward priority 5"),
        ("102 ; policy accept", "102 ; policy drop", "priority -102; policy drop;"),
        ("add table ip onenth", "add table ip onenth { flags dormant; }", "dormant"),
    ],
)
def test_diff_reports_a_changed_priority_policy_or_table_flag(
    namespace: Namespace, old: str, new: str, removed: str
) -> None:
    rules = TableUpdates().rules
    namespace.run(["nft", "-f", "-"], stdin=rules.full_sync_commands().replace(old, new, 1))

    (change,) = changes(namespace, rules)

    assert change.removed[0].text.endswith(removed)


def load_and_list(namespace: Namespace, updates: TableUpdates) -> Table:
    """Load the desired table into the kernel, and return nft's listing of it."""
    namespace.run(["nft", "-f", "-"], stdin=updates.rules.full_sync_commands())
    return Table(namespace.run(["nft", "list", "table", "ip", "onenth"]).stdout)


@pytest.mark.parametrize("affinity", ["None", "ClientIP"])
def test_diff_names_added_changed_and_removed_services(namespace: Namespace, affinity: str) -> None:
    """Changes are attributed to a Service, except for those to the shared ``cluster-ips`` set."""
    old, new = TableUpdates(), TableUpdates()
    for updates, name, number, pod in (
        (old, "a", 1, 1),
        (old, "b", 2, 2),
        (new, "b", 2, 3),
        (new, "c", 3, 4),
    ):
        obj = service(name, f"10.96.0.{number}")
        obj["spec"] |= {"sessionAffinity": affinity, "type": "NodePort"}
        obj["spec"]["ports"][0]["nodePort"] = 30000 + number
        updates.put(obj, endpoint_slice(name, f"10.64.1.{pod}", name=name))

    changes = list(diff_table(new.rules, load_and_list(namespace, old)))

    assert {change.service for change in changes} == {"", "default/a", "default/b", "default/c"}
    assert [change.chain for change in changes if not change.service] == ["cluster-ips"]


def test_an_ipv6_prefix_of_32_bits_is_a_network() -> None:
    """Normalization drops ``/32`` from IPv4 addresses, but must keep it for IPv6."""
    assert canonical("ip6 saddr != 2a00:1::/32 drop") != canonical("ip6 saddr != 2a00:1:: drop")
