"""Test how the plugin's ``status`` and ``top`` show the Services at which connections fail."""

import pytest
from msgspec.structs import replace

from agent.report.status.document import POLICY_HINT
from kubectl_onenth.terminal import Terminal
from tests.support.kubectl_onenth.exec_cluster import FakeNode, pod
from tests.support.kubectl_onenth.plugin import agent_status, kubectl_onenth, printing, web_objects
from tests.support.report.failures import failing


def node(name, *services, **fields):
    commands = {
        "status": printing(replace(agent_status(), failing_services=services, **fields)),
        "top": printing({"rows": [], "failing_services": services}),
    }
    return FakeNode(name, lambda arguments: commands[arguments[0]](arguments))


@pytest.mark.parametrize("command", ["status", "top"])
def test_failures_are_merged_over_the_nodes_and_leave_the_exit_status_alone(cluster, command):
    retried = failing("shop/cart", "recovered", connections=900)
    cluster.reset(
        [node("a", retried, failing("shop/web")), node("b", failing("shop/web", age=300, idle=1))]
    )

    result = kubectl_onenth(cluster, command)

    first, *lines = result.stdout.splitlines()
    assert first.endswith("connections fail to shop/web: no ready endpoints")
    header = lines.index("SERVICE    PORT    REASON        CONNECTIONS  SINCE  LAST  NODES")
    assert lines[header + 1 : header + 3] == [
        "shop/web   80/TCP  no_endpoints  60           5m     1s    a, b",
        "shop/cart  80/TCP  recovered     900          10s    5s    a",
    ]
    assert result.exit_code == 0


def test_ended_outages_follow_the_ongoing_ones_and_stay_off_the_first_line(cluster):
    past = failing("shop/db", age=3000, idle=2400), failing("shop/db", age=600, idle=300)
    overlapping = (failing("shop/db", age=900, idle=590),)
    cluster.reset(
        [node("a", failing("shop/web"), past_failures=past), node("b", past_failures=overlapping)]
    )

    first, *lines = kubectl_onenth(cluster, "status").stdout.splitlines()

    assert first == "connections fail to shop/web: no ready endpoints"
    assert lines[lines.index("Ended in the last hour") + 1 :] == [
        "SERVICE  PORT    REASON        CONNECTIONS  BEGAN    ENDED    NODES",
        "shop/db  80/TCP  no_endpoints  60           15m ago  5m ago   a, b",
        "shop/db  80/TCP  no_endpoints  30           50m ago  40m ago  a",
    ]


@pytest.mark.parametrize(
    ("reason", "clause"),
    [
        ("wrong_node", ""),
        ("wrong_port", "; nothing serves calls to shop/web 80/TCP (no such port)"),
    ],
)
def test_first_line_blames_no_service_for_a_call_to_the_wrong_place(cluster, reason, clause):
    cluster.reset([node("a", failing("shop/web", reason))])

    output = kubectl_onenth(cluster, "status").stdout

    assert output.startswith(f"healthy on a{clause}\n")
    assert reason in output


@pytest.mark.parametrize("command", ["status", "top"])
def test_clients_are_shown_as_pods_where_possible(cluster, command):
    parties = {"clients": ("10.1.0.5", "192.0.2.7"), "endpoints": ("10.1.2.9",)}
    cluster.reset([node("a", failing("shop/web", **parties))], pod("cart-1", "a", "10.1.0.5"))

    output = kubectl_onenth(cluster, command).stdout

    assert "\n  from shop/cart-1, 192.0.2.7; no reply from 10.1.2.9\n" in output


@pytest.mark.parametrize("other_hint", [POLICY_HINT, ""])
def test_network_policy_is_suspected_only_if_every_node_suspects_it(cluster, other_hint):
    first, other = (failing("shop/web", "unanswered", hint=h) for h in (POLICY_HINT, other_hint))
    cluster.reset([node("a", first), node("b", other)])

    assert ("NetworkPolicy" in kubectl_onenth(cluster, "status").stdout) is bool(other_hint)


def test_top_looks_up_clients_once_for_several_refreshes(cluster, monkeypatch):
    shown = []

    def refresh(_self, measure, _interval):
        for _ in range(3):
            shown.append(measure().failing_services[0].clients)
            cluster.set_objects()

    monkeypatch.setattr(Terminal, "can_refresh", True)
    monkeypatch.setattr(Terminal, "refresh", refresh)
    web = failing("shop/web", clients=("10.1.0.5",))
    cluster.reset([node("a", web)], pod("cart-1", "a", "10.1.0.5"))

    kubectl_onenth(cluster, "top")

    assert shown == [("shop/cart-1",)] * 3


def test_pod_that_got_a_clients_ip_after_the_outage_is_not_blamed(cluster):
    past = failing("shop/web", idle=600, clients=("10.1.0.5",), until="2026-01-31T12:05:00Z")
    cluster.reset([node("a", past_failures=(past,))], created("cart-1", "12:06:00"))

    assert "\n  from 10.1.0.5\n" in kubectl_onenth(cluster, "status").stdout


def created(name, time):
    """Return a pod on the node a that has had the IP 10.1.0.5."""
    owner = pod(name, "a", "10.1.0.5")
    owner["metadata"]["creationTimestamp"] = f"2026-01-31T{time}Z"
    return owner


@pytest.mark.parametrize(
    ("clients", "pods", "shown"),
    [
        (["10.1.0.5"], {"job": "12:00:00", "new": "12:05:40"}, "shop/job"),
        (["10.1.0.5"], {"job": "12:00:00", "new": "12:05:28"}, "10.1.0.5"),
        (["10.1.0.5"], {"job": "12:00:00", "new": "12:05:00"}, "shop/new"),
        (["10.1.0.5"], {"new": "12:05:28"}, "shop/new"),
        (["192.0.2.7", "10.1.0.5"], {"new": "12:05:00"}, "192.0.2.7, 10.1.0.5"),
    ],
    ids=[
        "reused later",
        "reused at about that time",
        "reused earlier",
        "new pod",
        "earlier client",
    ],
)
def test_a_pod_is_named_only_if_it_had_the_ip_when_it_failed(cluster, clients, pods, shown):
    """The failures were counted from 12:04:50 until 12:05:30."""
    web = failing("shop/web", age=60, idle=20, clients=tuple(clients))
    cluster.reset([node("a", web)], *(created(*each) for each in pods.items()))

    assert f"\n  from {shown}\n" in kubectl_onenth(cluster, "status").stdout


@pytest.mark.parametrize(("end", "shown"), [("12:01:00", "10.1.0.5"), ("12:04:45", "shop/job")])
def test_a_finished_pod_is_named_only_if_it_still_ran_at_the_time(cluster, end, shown):
    job = created("job", "12:00:00")
    state = {"terminated": {"finishedAt": f"2026-01-31T{end}Z"}}
    job["status"] |= {"phase": "Succeeded", "containerStatuses": [{"state": state}]}
    cluster.reset([node("a", failing("shop/web", clients=("10.1.0.5",)))], job)

    assert f"\n  from {shown}\n" in kubectl_onenth(cluster, "status").stdout


def test_a_silent_endpoint_on_another_node_is_shown_as_its_pod(cluster):
    web = failing("shop/web", "unanswered", endpoints=("10.1.2.9",))
    cluster.reset([node("a", web)], pod("web-1", "b", "10.1.2.9"))

    assert "\n  no reply from shop/web-1\n" in kubectl_onenth(cluster, "status").stdout


def test_top_shows_only_the_failures_of_the_selected_service(cluster):
    cluster.reset([node("a", failing("shop/web2"), failing("shop/web"))], *web_objects())

    output = kubectl_onenth(cluster, "top", "svc/web").stdout

    assert output.startswith("shop/web: connections fail: no ready endpoints\n")
    assert "web2" not in output


def test_top_does_not_blame_the_selected_service_for_a_call_to_a_wrong_port(cluster):
    cluster.reset([node("a", failing("shop/web", "wrong_port"))], *web_objects())

    output = kubectl_onenth(cluster, "top", "svc/web").stdout

    assert output.splitlines()[0].endswith(
        "; nothing serves calls to shop/web 80/TCP (no such port)"
    )


def test_long_list_says_how_many_rows_it_leaves_out(cluster):
    cluster.reset([node("a", *(failing(f"shop/web-{number}") for number in range(30)))])

    assert "... and 10 more (-o wide shows all)" in kubectl_onenth(cluster, "status").stdout


def test_flood_in_one_namespace_does_not_push_another_off_the_list(cluster):
    flood = [failing(f"noisy/web-{number}", connections=10**6) for number in range(40)]
    cluster.reset([node("a", *flood[:20]), node("b", *flood[20:], failing("shop/web"))])

    first, *lines = kubectl_onenth(cluster, "status").stdout.splitlines()

    assert "shop/web" in first
    assert any(line.startswith("shop/web ") for line in lines)


def test_status_says_where_nothing_is_counted(cluster):
    cluster.reset([node("a"), node("b", failures_not_counted="failover is set to none")])

    output = kubectl_onenth(cluster, "status").stdout

    assert output.startswith("healthy on all 2 nodes\n")
    assert "failed connections are not counted, as failover is set to none" in output
