"""Test quarantine: a Service whose rules the kernel rejects is skipped so that others can sync.

To make the kernel reject rules, the tests delete an nfacct counter that node port rules refer to.
"""

import math

import pytest

from tests.support.netns.running import BACKENDS, LOCALHOST_NODE_PORTS, Host
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

COUNTER = "localhost_nps_accepted_pkts"
HEALTHY_SERVICES = 60


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("backend", BACKENDS)
def test_two_rejected_services_are_quarantined_and_all_others_work(
    host: Host, backend: str
) -> None:
    """The agent isolates two NodePort Services whose rules refer to the deleted counter.

    It must find both in a limited number of transactions. They leave quarantine once they are
    changed to ClusterIP, whose rules don't use the counter.
    """
    for n in range(1, HEALTHY_SERVICES + 1):
        host.api.put(
            service(f"s{n}", f"10.96.1.{n}"), endpoint_slice(f"s{n}", endpoint(f"10.0.1.{n}"))
        )
    agent = host.agent(
        "--iptables-sync-period", "1h", LOCALHOST_NODE_PORTS, backend=backend
    ).start()
    # The one-hour sync period keeps the agent from recreating the counter during the test.
    host.namespace.run(["nfacct", "delete", COUNTER])
    for n in (1, 2):
        ports = [port(node_port=30000 + n)]
        host.api.put(
            service(f"bad{n}", f"10.96.2.{n}", type="NodePort", ports=ports),
            endpoint_slice(f"bad{n}", endpoint(f"10.0.2.{n}")),
        )
    host.api.put(service("last", "10.96.1.99"), endpoint_slice("last", endpoint("10.0.1.99")))
    agent.wait_rules("10.0.1.99:8080")

    event = "Service quarantined, the kernel rejected its rules"

    def quarantined_services() -> set[str]:
        return {line["service"] for line in agent.logged(event, family="IPv4")}

    until(lambda: quarantined_services() == {"default/bad1", "default/bad2"}, what=agent.recent_log)
    assert all("table nat" in line["reason"] for line in agent.logged(event, family="IPv4"))
    transactions = sum(line["transactions"] for line in agent.logged("synced", family="IPv4"))
    until(lambda: agent.metric("onenth_quarantined_services", ip_family="IPv4") == 2)
    for n in (1, 2):
        host.api.put(service(f"bad{n}", f"10.96.2.{n}"))
        agent.wait_rules(f"10.0.2.{n}:8080")

    nat = str(agent.tables()["nat"])
    assert [n for n in range(1, HEALTHY_SERVICES + 1) if f"10.0.1.{n}:8080" not in nat] == []
    # Bisecting takes O(log N) transactions for each of the two rejected Services. N counts the
    # healthy Services plus bad1, bad2 and "last". The bound also leaves room for ordinary syncs.
    assert transactions <= 2 * 2 * (2 * math.log2(HEALTHY_SERVICES + 3) + 6), transactions
    until(lambda: agent.metric("onenth_quarantined_services", ip_family="IPv4") == 0)


@pytest.mark.usefixtures("counters")
def test_deleted_nfacct_counter_is_recreated(host: Host) -> None:
    """The agent recreates the counter in its periodic rule check, so no restart is needed."""
    agent = host.agent("--iptables-sync-period", "500ms", LOCALHOST_NODE_PORTS).start()
    host.namespace.run(["nfacct", "delete", COUNTER])
    until(lambda: COUNTER in host.namespace.run(["nfacct", "list"]).stdout, what=agent.recent_log)
    host.api.put(
        service("web", "10.96.0.1", type="NodePort", ports=[port(node_port=30001)]),
        endpoint_slice("web", endpoint("10.0.0.1")),
    )
    agent.wait_rules(COUNTER, chain="KUBE-NODEPORTS")

    assert agent.metric("onenth_quarantined_services", ip_family="IPv4") == 0
