"""Test switching a node from a real kube-proxy to onenth (takeover) and back (rollback).

Most tests send traffic throughout, and require that no new or established connection fails. With
many Services, onenth splits chains such as KUBE-SERVICES into a *dispatch tree* of KUBE-SVC-TREE-*
chains, whereas kube-proxy keeps a flat list.
"""

from pathlib import Path

import pytest

from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from agent.proxy.iptables.syntax.canonical import canonical
from tests.extended.kernel.migration.takeover import (
    NODE_PORT,
    UDP,
    A,
    put_services,
    sets_and_interfaces,
)
from tests.support import objects, programs
from tests.support.netns.connections import DialTarget, dial, no_connection_fails
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import (
    BACKENDS,
    LOCALHOST_NODE_PORTS,
    NFTABLES,
    RunningAgent,
    Tables,
    serve_api,
    tables,
)
from tests.support.objects import generated_cluster
from tests.support.parity_cases import UNORDERED, with_client_sets, without_additions
from tests.support.wait import until

needs_ipvs = pytest.mark.skipif(
    not Path("/proc/net/ip_vs").exists(),
    reason="needs IPVS: load the kernel's module, or run `make vm`",
)
TARGETS = ((A, 80), (NODE_IPS[0], NODE_PORT))


def canonical_rules(actual: Tables) -> dict[str, list[str]]:
    """Return the filter and nat chains in canonical form, sorted if order is irrelevant.

    onenth's additions to the localnet guard are left out. They outlast a rollback.
    """
    shared = without_additions(actual)
    shown = {}
    for table in ("filter", "nat"):
        for chain, rules in shared[table].items():
            texts = [repr(canonical(rule)) for rule in rules]
            shown[f"{table} {chain}"] = sorted(texts) if chain in UNORDERED else texts
    return shown


@pytest.mark.parametrize(
    ("backend", "is_large"),
    [
        pytest.param("nft", False, id="nft-few"),
        pytest.param("legacy", True, id="legacy-many"),
    ],
)
def test_takeover_and_rollback_break_no_connection(
    tmp_path: Path, backend: str, *, is_large: bool
) -> None:
    """With few Services, both proxies write the same rules. With many, onenth uses a dispatch tree.

    Either way, kube-proxy's rules after the rollback must equal those before the takeover.
    """
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve(protocols=["tcp", "udp"])
        put_services(api, testbed)
        if is_large:
            api.put(*generated_cluster(250, 3))
        proxy = KubeProxy(testbed.node, tmp_path, api, backend=backend)
        flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS), LOCALHOST_NODE_PORTS)
        agent = RunningAgent(testbed.node, tmp_path, api, *flags, backend=backend)
        snapshots = []

        def snapshot_rules() -> None:
            snapshots.append({f: tables(testbed.node, backend, f) for f in objects.FAMILIES})

        proxy.start()
        with no_connection_fails(testbed, *TARGETS):
            snapshot_rules()
            proxy.stop()
            agent.start()
            snapshot_rules()
            agent.stop()
            proxy.start()
            snapshot_rules()
            proxy.stop()
            agent.start()
            udp = dial(testbed.client, {"udp": DialTarget(UDP, 53, "udp")})["udp"].split()[0]
        agent.stop()

    assert udp == "pod-1"
    kube_proxy, onenth, after_rollback = snapshots
    assert ("TREE" in str(onenth)) is is_large
    for family in objects.FAMILIES:
        expected = canonical_rules(with_client_sets(kube_proxy[family]))
        assert is_large or canonical_rules(onenth[family]) == expected
        assert canonical_rules(after_rollback[family]) == canonical_rules(kube_proxy[family])


@pytest.mark.parametrize("backend", [NFTABLES, "nft"])
def test_takeover_from_nftables_mode_breaks_no_connection(tmp_path: Path, backend: str) -> None:
    """Traffic keeps flowing even as the agent deletes kube-proxy's table after its first sync."""
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve(protocols=["tcp", "udp"])
        put_services(api, testbed)
        proxy = KubeProxy(testbed.node, tmp_path, api, mode="nftables")
        flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS))
        agent = RunningAgent(testbed.node, tmp_path, api, *flags, backend=backend)

        def has_table() -> bool:
            return "table ip kube-proxy" in testbed.node.run(["nft", "list", "tables"]).stdout

        proxy.start()
        assert has_table()
        with no_connection_fails(testbed, *TARGETS):
            proxy.stop()
            agent.start()
            until(lambda: not has_table())
        agent.stop()


@needs_ipvs
@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_takeover_from_ipvs_mode_breaks_no_connection(tmp_path: Path, backend: str) -> None:
    """The agent takes over while the IPVS virtual servers still have established connections."""
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve(protocols=["tcp", "udp"])
        put_services(api, testbed)
        proxy = KubeProxy(
            testbed.node, tmp_path, api, backend=backend.replace(NFTABLES, "nft"), mode="ipvs"
        )
        flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS))
        agent = RunningAgent(testbed.node, tmp_path, api, *flags, backend=backend)
        proxy.start()
        with no_connection_fails(testbed, *TARGETS):
            proxy.stop()
            agent.start()
        agent.stop()

    assert agent.logged("cannot remove kube-proxy leftovers, retrying") == []


@needs_ipvs
@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_virtual_servers_without_connections_are_deleted(tmp_path: Path, backend: str) -> None:
    """The agent deletes kube-proxy's IPVS virtual servers, IP sets and kube-ipvs0 interface.

    Another program's virtual server is kept.
    """
    programs.require("ipvsadm")
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        put_services(api, testbed)
        proxy = KubeProxy(
            testbed.node, tmp_path, api, backend=backend.replace(NFTABLES, "nft"), mode="ipvs"
        )
        proxy.start().stop()
        testbed.node.run(["ipvsadm", "--add-service", "--tcp-service", "192.0.2.1:80", "-s", "rr"])
        flags = ("--iptables-sync-period", "500ms")
        agent = RunningAgent(testbed.node, tmp_path, api, *flags, backend=backend).start()

        def is_clean() -> bool:
            sets, has_interface = testbed.node.call(sets_and_interfaces)
            # In iptables mode, the agent has sets of its own for the Service with session affinity.
            return not has_interface and all(name.startswith("onenth") for name in sets)

        until(is_clean, what=agent.recent_log)
        agent.stop()
        servers = testbed.node.run(["ipvsadm", "--save", "--numeric"]).stdout

        assert servers == "-A -t 192.0.2.1:80 -s rr\n", agent.recent_log()


@pytest.mark.parametrize(
    ("backend", "mode"),
    [
        ("nft", "nftables"),
        ("legacy", "nftables"),
        ("legacy", "iptables"),
        pytest.param("nft", "ipvs", marks=needs_ipvs),
    ],
)
def test_rollback_through_nftables_mode_breaks_no_connection(
    tmp_path: Path, backend: str, mode: str
) -> None:
    """Roll back in two steps: switch onenth from iptables to nftables mode, then start kube-proxy.

    The first step is needed because kube-proxy in nftables mode deletes all iptables Service rules
    at startup. That would interrupt traffic if onenth's rules were still in iptables.
    """
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve(protocols=["tcp", "udp"])
        put_services(api, testbed)
        proxy = KubeProxy(testbed.node, tmp_path, api, backend=backend, mode=mode)
        flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS))
        agent, in_nftables_mode = (
            RunningAgent(testbed.node, tmp_path, api, *flags, backend=writer)
            for writer in (backend, NFTABLES)
        )
        agent.start()
        with no_connection_fails(testbed, *TARGETS):
            agent.stop()
            in_nftables_mode.start()
            in_nftables_mode.wait_logged("removed leftovers from another proxy mode", family="IPv6")
            in_nftables_mode.stop()
            proxy.start()
            run_onenth(testbed.node, "cleanup", "--keep-kube-proxy", check=True)
        remaining = testbed.node.run(["nft", "list", "tables"]).stdout
        proxy.stop()

    # Look for a table named exactly "onenth". A substring search would also find "onenth-loopback",
    # a table that cleanup keeps while route_localnet is on.
    assert "onenth" not in remaining.split()
    assert ("table ip kube-proxy" in remaining) is (mode == "nftables")


@pytest.mark.parametrize("backend", ["nft", "legacy"])
def test_kube_proxy_removes_the_dispatch_tree_after_a_rollback(
    tmp_path: Path, backend: str
) -> None:
    """Leftover KUBE-SVC-TREE-* chains would make kube-proxy's sync fail once a Service is deleted.

    A tree chain would still jump to that Service's chain, and the kernel refuses to delete a chain
    that is the target of a jump.
    """
    with Testbed(pods=1) as testbed, serve_api(testbed.node) as api:
        api.put(objects.node(*NODE_IPS), *generated_cluster(60, 2))
        flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS), "--dispatch", "tree")
        agent = RunningAgent(testbed.node, tmp_path, api, *flags, backend=backend).start()
        onenth_nat = agent.tables()["nat"]
        agent.stop()
        proxy = KubeProxy(testbed.node, tmp_path, api, backend=backend)
        proxy.start()
        kube_proxy_nat = agent.tables()["nat"]
        api.delete("Service", "svc-00003")
        agent.wait_rules("10.96.0.4/32", gone=True)
        proxy.stop()

    branches = [chain for chain in onenth_nat if "TREE" in chain]
    assert len(branches) > 3
    assert [chain for chain in kube_proxy_nat if "TREE" in chain] == []
    assert "10.96.0.4/32" in str(kube_proxy_nat["KUBE-SERVICES"])
