"""Test that the rules follow the API server through outages and expired watches.

The agent uses the official Kubernetes client to talk to ``host.api``, a fake API server.
"""

import pytest

from tests.support import objects
from tests.support.netns.running import HOST_IPS, NFTABLES, Host, RunningAgent, serve_api
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import stays, until

pytestmark = pytest.mark.parametrize("backend", ["nft", NFTABLES])

CLUSTER_IP_A, CLUSTER_IP_B = "10.96.0.1", "10.96.0.2"
POD_A, POD_B = "10.0.0.1", "10.0.0.2"


@pytest.fixture(name="agent")
def _agent(host: Host, backend: str) -> RunningAgent:
    """Return an agent that has programmed the Services ``a`` and ``b``."""
    host.api.put(
        service("a", CLUSTER_IP_A),
        endpoint_slice("a", endpoint(POD_A)),
        service("b", CLUSTER_IP_B),
        endpoint_slice("b", endpoint(POD_B)),
    )
    return host.agent("--iptables-sync-period", "500ms", backend=backend).start()


def programmed(agent: RunningAgent, *ips: str) -> list[str]:
    """Return those of ``ips`` that appear in the kernel's rules."""
    rules = str(agent.tables())
    return [ip for ip in ips if ip in rules]


def test_objects_deleted_during_a_watch_outage_are_removed(host: Host, agent: RunningAgent) -> None:
    """The agent misses the delete events, so it must notice the deletions when it relists."""
    ips = (CLUSTER_IP_A, POD_A, CLUSTER_IP_B, POD_B)
    assert programmed(agent, *ips) == list(ips)
    lists = len(host.api.seen("list", "services"))

    with host.api.store.condition:  # holding the lock keeps the watches from sending events
        host.api.delete("Service", "b")
        host.api.delete("EndpointSlice", "b-1")
        host.api.compact()
        host.api.cut()

    until(lambda: programmed(agent, *ips) == [CLUSTER_IP_A, POD_A], what=agent.recent_log)
    assert len(host.api.seen("list", "services")) > lists


def test_rules_stay_during_an_api_server_outage_and_update_afterward(
    host: Host, agent: RunningAgent
) -> None:
    """The API server restarts with different objects. /healthz passes while it's down."""
    before = agent.tables()
    api_port = int(host.api.url.rpartition(":")[2])

    host.api.stop()
    assert stays(lambda: agent.tables() == before and agent.get("/healthz").status == 200, 1.2)

    new_pod = "10.0.0.9"
    with serve_api(host.namespace, port=api_port) as api:
        api.put(
            objects.node(*HOST_IPS),
            service("a", CLUSTER_IP_A),
            endpoint_slice("a", endpoint(new_pod)),
        )
        until(lambda: programmed(agent, POD_A, POD_B, new_pod) == [new_pod], what=agent.recent_log)
