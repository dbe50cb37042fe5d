"""Test the diagnostic commands on real nftables rules for round-robin and source-hash Services.

Round robin cycles through numbered *slots*. It finds the endpoint by looking up the Service's IP,
port and current slot in an nftables map, the *endpoint map*. Each of these maps is shared by up to
``PORTS_PER_MAP`` Service ports.
"""

from __future__ import annotations

import contextlib
import socket
from fractions import Fraction
from typing import TYPE_CHECKING

import msgspec
import pytest

from agent.config.click_options import default_config
from agent.diagnostics.checks.sender import find_sender
from agent.diagnostics.registry import configured_reader
from agent.diagnostics.top.nftables import MovedSlots, Table, read_counters
from agent.diagnostics.trace.packet import Host
from agent.diagnostics.trace.tracer import trace
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.modes.nftables.rules.map_numbers import PORTS_PER_MAP
from agent.modes.nftables.rules.table_content import DesiredTable
from agent.state.model import FAILOVER_TABLE, Algorithm, Family
from tests.support.netns import running
from tests.support.netns.forked import run_onenth
from tests.support.netns.nftables_cases import load
from tests.support.objects import Object, endpoint_slice, port, service
from tests.support.table_updates import NODE, TableUpdates
from tests.support.wait import until

if TYPE_CHECKING:
    from pathlib import Path

    from agent.testbed.namespaces import Namespace

PREFIXES = {Family.V4: "10.64.1.", Family.V6: "fd00:64::"}
CLUSTER_IPS = {Family.V4: "10.96.0.1", Family.V6: "fd00:96::1"}
#: Runs a test with and without session affinity, because the rules differ. With affinity, each
#: endpoint has its own chain, and round robin uses rules instead of the endpoint map.
LAYOUTS = pytest.mark.parametrize("affinity", ["None", "ClientIP"])


def web_objects(
    algorithm: Algorithm, affinity: str = "None", family: Family = Family.V4, pods: int = 3
) -> tuple[Object, Object]:
    """Return the Service ``web``, annotated to use ``algorithm``, and its EndpointSlice."""
    web = service("web", CLUSTER_IPS[family], sessionAffinity=affinity)
    web["metadata"]["annotations"] = {"onenth.dev/algorithm": algorithm.value}
    return web, endpoint_slice("web", *(f"{PREFIXES[family]}{n + 1}" for n in range(pods)))


def build_table(*items: Object, family: Family = Family.V4, node: str = "node-1") -> TableUpdates:
    """Compile API objects into the desired nftables table, without loading it into the kernel."""
    updates = TableUpdates()
    updates.rules = DesiredTable(
        msgspec.structs.replace(NODE, family=family, name=node, detect_local=None, node_port_ips=())
    )
    updates.put(*items)
    return updates


def listing(namespace: Namespace) -> Table:
    return Table(namespace.run(["nft", "list", "ruleset"]).stdout)


def connect_from(namespace: Namespace, family: Family, sources: list[str]) -> None:
    """Attempt one connection to the cluster IP from each source IP.

    The endpoint IPs are assigned to ``lo`` and nothing listens on them, so each attempt is counted
    by the rules and then refused.
    """
    addresses = [*sources, CLUSTER_IPS[family], *(f"{PREFIXES[family]}{n}" for n in (1, 2, 3))]
    flags = " nodad" if family is Family.V6 else ""
    commands = "".join(f"address replace {ip} dev lo{flags}\n" for ip in addresses)
    # The kernel adds an IPv6 address's local route asynchronously. Add it now, or the first SYN
    # could be lost and its retransmission counted as a second connection.
    commands += "".join(f"route replace local {ip} dev lo\n" for ip in addresses)
    namespace.run(["ip", "-batch", "-"], stdin=commands)

    def connect() -> None:
        for source in sources:
            with contextlib.suppress(ConnectionRefusedError):
                socket.create_connection((CLUSTER_IPS[family], 80), 5, (source, 0))

    namespace.call(connect)


@LAYOUTS
@pytest.mark.parametrize("family", Family)
def test_trace_names_the_endpoint_that_the_kernel_selects(
    namespace: Namespace, family: Family, affinity: str
) -> None:
    """For source-hash, the packet simulation must compute the same hash as the kernel.

    With ten clients and three endpoints, the odds that a wrong hash passes are 1 in 3**10.
    """
    updates = build_table(*web_objects(Algorithm.SOURCE_HASH, affinity, family), family=family)
    rules = load(namespace, family, updates.rules.full_sync_commands())
    expected = [0, 0, 0]
    for source in (f"{PREFIXES[family]}{number}" for number in range(100, 110)):
        sender = find_sender(source, rules.services, Host())
        packet = sender.packet(family, "tcp", CLUSTER_IPS[family], 80)
        (outcome,) = trace(rules.base_chains(), packet, Host()).default_outcomes
        connect_from(namespace, family, [source])
        (row,) = read_counters(listing(namespace)).chains.values()
        expected[row.endpoints.index(outcome.endpoint)] += 1

        assert list(row.counters[:3]) == expected


@LAYOUTS
@pytest.mark.parametrize("algorithm", [Algorithm.ROUND_ROBIN, Algorithm.SOURCE_HASH])
def test_algorithm_and_traffic_shares_are_inferred_from_the_rules_alone(
    namespace: Namespace, algorithm: Algorithm, affinity: str
) -> None:
    rules = load(
        namespace,
        Family.V4,
        build_table(*web_objects(algorithm, affinity)).rules.full_sync_commands(),
    )
    packet = find_sender("pod", rules.services, Host()).packet(Family.V4, "tcp", "10.96.0.1", 80)

    paths = trace(rules.base_chains(), packet, Host()).tables[0].paths
    (row,) = read_counters(listing(namespace)).chains.values()

    assert sorted(share for _, share in paths if share) == [Fraction(1, 3)] * 3
    assert rules.services.algorithm_of("default/web") is row.algorithm is algorithm


def test_connection_counts_survive_slot_reassignment(namespace: Namespace) -> None:
    """Connection counts are carried over when the Service scales from three to nine endpoints.

    Scaling recreates the map elements, which resets their counters in the kernel.
    """
    updates = build_table(*web_objects(Algorithm.ROUND_ROBIN))
    load(namespace, Family.V4, updates.rules.full_sync_commands())
    connect_from(namespace, Family.V4, ["10.64.1.100"] * 30)
    moved = MovedSlots()
    read_counters(listing(namespace), moved)
    commands = updates.put(*web_objects(Algorithm.ROUND_ROBIN, pods=9))
    namespace.run(["nft", "-f", "-"], stdin="\n".join(commands))

    (after,) = read_counters(listing(namespace), moved).chains.values()

    assert "delete element ip onenth map-0-tcp-endpoints" in "".join(commands)
    assert after.counters[:9] == (10, 10, 10, 0, 0, 0, 0, 0, 0)


def table_using_second_map() -> TableUpdates:
    """Return a table in which ``web`` uses endpoint map 1, although a fresh table would use map 0.

    When ``web`` is added, map 0 is full of another Service's ports. That Service then stops using
    round robin, which frees map 0, but ``web`` stays in map 1.
    """
    ports = [port(number + 1, name=f"p{number}") for number in range(PORTS_PER_MAP)]
    other = service("other", "10.96.0.2", ports=ports)
    other["metadata"]["annotations"] = {"onenth.dev/algorithm": "round-robin"}
    updates = build_table(other)
    updates.put(*web_objects(Algorithm.ROUND_ROBIN))
    updates.put(service("other", "10.96.0.2"))
    return updates


def test_commands_accept_the_map_that_the_agent_chose(namespace: Namespace) -> None:
    updates = table_using_second_map()
    load(namespace, Family.V4, updates.rules.full_sync_commands())
    connect_from(namespace, Family.V4, ["10.64.1.100"] * 6)
    reader = configured_reader(default_config().with_mode("nftables"), SubprocessRunner())
    (rules,) = namespace.call(reader.read, [Family.V4])

    (row,) = read_counters(listing(namespace)).chains.values()

    assert "map-1-tcp-endpoints" in listing(namespace).elements
    assert row.counters[:3] == (2, 2, 2)
    assert rules.count_rules() == updates.rules.counts()["onenth"]


def test_map_is_deleted_with_its_last_port(namespace: Namespace) -> None:
    updates = build_table(*web_objects(Algorithm.ROUND_ROBIN))
    load(namespace, Family.V4, updates.rules.full_sync_commands())

    namespace.run(["nft", "-f", "-"], stdin="\n".join(updates.put(*web_objects(Algorithm.RANDOM))))

    assert "round-robin" not in namespace.run(["nft", "list", "ruleset"]).stdout


def test_explain_does_not_mistake_source_hash_for_a_single_endpoint_service(
    namespace: Namespace, tmp_path: Path
) -> None:
    """``explain`` must give the real reason why failover is off: the Service's annotation.

    Failover (retrying a failed connection attempt on another endpoint) is also off for Services
    with a single endpoint. This Service has three, but could appear to have only one, because
    source-hash always sends a given client to the same endpoint.
    """
    web, endpoints = web_objects(Algorithm.SOURCE_HASH)
    web["metadata"]["annotations"]["onenth.dev/failover"] = "none"
    with running.Host(namespace, tmp_path) as host:
        host.api.put(web, endpoints)
        host.agent("--failover", "retry", backend=running.NFTABLES).start()
        until(lambda: FAILOVER_TABLE in namespace.run(["nft", "list", "tables"]).stdout)

    output = run_onenth(namespace, "explain", "10.96.0.1:80", "--from", "10.64.1.100").stdout

    assert "failover: none, because the annotation" in output
