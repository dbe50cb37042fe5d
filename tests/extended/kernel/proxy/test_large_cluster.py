"""Test iptables mode with over 1,000 endpoints.

At that size, the agent omits comments from per-endpoint rules. With iptables-nft, it also splits a
full sync into several transactions.
"""

import signal
import time
from pathlib import Path

import pytest

from tests.support.netns.running import BACKENDS, Host, Tables
from tests.support.netns.shim import Shim
from tests.support.objects import endpoint_slice, generated_cluster, service
from tests.support.wait import until

SERVICES, ENDPOINTS = 800, 5


def service_chains(tables: Tables, kind: str = "SVC") -> dict[str, list[str]]:
    """Return the rules of each ``KUBE-<kind>-*`` chain in the nat table.

    Chains with TREE in their name are skipped. They are pieces of KUBE-SERVICES, which the agent
    splits up in a large cluster.
    """
    return {
        name: rules
        for name, rules in tables.get("nat", {}).items()
        if name.startswith(f"KUBE-{kind}-") and "TREE" not in name
    }


def has_all_endpoints(tables: Tables) -> bool:
    """Return whether every existing KUBE-SVC chain has one rule per endpoint."""
    return all(len(rules) == ENDPOINTS for rules in service_chains(tables).values())


@pytest.mark.parametrize("backend", BACKENDS)
def test_large_cluster_is_programmed_without_comments_and_synced_partially(
    host: Host, backend: str
) -> None:
    """The first sync programs every Service, and deleting one needs only a small partial sync."""
    host.api.put(*generated_cluster(SERVICES, ENDPOINTS))
    agent = host.agent(backend=backend).start()
    first = agent.tables()
    lines = agent.logged("synced", family="IPv4")
    host.api.delete("Service", "svc-00007")
    agent.wait_rules("-d 10.96.0.8/32", gone=True)
    until(lambda: len(agent.logged("synced", family="IPv4")) > 1)
    partial = agent.logged("synced", family="IPv4")[-1]

    assert len(service_chains(first)) == SERVICES
    assert len(service_chains(first, "SEP")) == SERVICES * ENDPOINTS
    assert has_all_endpoints(first)
    assert "--comment" not in str(
        [*service_chains(first).values(), *service_chains(first, "SEP").values()]
    )
    # KUBE-SERVICES stays short because the agent splits it into subchains in a large cluster.
    assert len(first["nat"]["KUBE-SERVICES"]) < 30
    # iptables-nft-restore scales poorly, so the nat table takes more than one transaction.
    assert (lines[0]["transactions"] > 3) is (backend == "nft")
    assert partial["full"] is False
    assert partial["lines"] < SERVICES * 3
    assert agent.metric("onenth_endpoints") == (SERVICES - 1) * ENDPOINTS


def test_sigterm_between_transactions_leaves_no_incomplete_service(
    host: Host, tmp_path: Path
) -> None:
    """On SIGTERM, the agent finishes the running iptables-restore but starts no other.

    A wrapper around iptables-restore holds up the first batch of endpoint chains until the signal
    is sent. The chains written so far must be complete, and a restarted agent must add the rest.
    """
    host.api.put(*generated_cluster(SERVICES, ENDPOINTS))
    shim = Shim(tmp_path)
    shim.hold("KUBE-SEP-")
    agent = host.agent(prefix=shim.prefix).launch()
    until(lambda: any("KUBE-SEP-" in text for text in shim.inputs()), what=agent.recent_log)
    agent.send(signal.SIGTERM)
    begun = shim.inputs()
    shim.hold(None)
    status = agent.wait()
    finished = shim.inputs()
    during = agent.tables()
    agent.start()

    assert status == 0
    assert finished == begun
    assert agent.tables().keys() == {"filter", "nat", "mangle"}
    assert 0 < len(service_chains(during)) < SERVICES
    assert has_all_endpoints(during)
    assert "KUBE-SVC" not in str(during["nat"].get("KUBE-SERVICES"))
    assert has_all_endpoints(agent.tables())
    assert len(service_chains(agent.tables())) == SERVICES


def test_an_ipv4_change_is_synced_once_a_long_ipv6_sync_has_ended(
    host: Host, tmp_path: Path
) -> None:
    """The first IPv6 sync is slow to write the nat table, and has the mangle table still to go."""
    host.api.put(service("served", "fd00:96::1"), endpoint_slice("served", "fd00:128::1"))
    shim = Shim(tmp_path)
    shim.hold("fd00:96::1")
    agent = host.agent(prefix=shim.prefix).launch()
    until(lambda: any("fd00:96::1" in text for text in shim.inputs()), what=agent.recent_log)
    host.api.put(service("late", "10.96.0.9"))
    time.sleep(2)  # longer than the watch needs to deliver the Service
    shim.hold(None)
    until(lambda: len(agent.logged("synced")) >= 3, what=agent.recent_log)

    assert [line["family"] for line in agent.logged("synced")][:3] == ["IPv4", "IPv6", "IPv4"]
