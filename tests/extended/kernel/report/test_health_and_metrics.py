"""Tests the agent's health endpoints, metrics, logs and Events, and health check node ports."""

import json
import socket
from pathlib import Path

from tests.support import objects
from tests.support.netns.running import HOST_IPS, Host, Reply, fetch
from tests.support.netns.shim import Shim
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service
from tests.support.wait import until

CLUSTER_IP, POD, REMOTE = "10.96.0.1", "10.0.0.1", "10.0.1.1"
HEALTH_PORT = 32001


def local_service(
    name: str = "local", ip: str = CLUSTER_IP, number: int = HEALTH_PORT
) -> objects.Object:
    """Return a LoadBalancer Service with ``externalTrafficPolicy: Local``.

    ``number`` is its health check node port.
    """
    return service(
        name, ip, type="LoadBalancer", ports=[port(node_port=number - 1000)],
        externalTrafficPolicy="Local", healthCheckNodePort=number, ingress=["203.0.113.7"],
    )  # fmt: skip


def health_check(host: Host, address: str = "127.0.0.1", number: int = HEALTH_PORT) -> Reply:
    """Send a GET request to a health check node port. The status is 0 if there is no response."""
    return fetch(host.namespace, f"http://{address}:{number}/any/path")


# Health check node ports ------------------------------------------------------------------


def test_health_check_port_reports_local_endpoints_and_agent_health(
    host: Host, tmp_path: Path
) -> None:
    """As in kube-proxy, the status is 200 only with a ready local endpoint and a healthy agent.

    Otherwise it is 503; remote and terminating endpoints don't count. The filter rule that accepts
    traffic to the port remains even without local endpoints. The agent listens on the new port when
    ``healthCheckNodePort`` changes, and stops listening when the Service is deleted.
    """
    shim = Shim(tmp_path)
    elsewhere = endpoint(REMOTE, OTHER_NODE)
    host.api.put(
        local_service(), endpoint_slice("local", endpoint(POD), endpoint("10.0.0.2"), elsewhere)
    )
    agent = host.agent("--iptables-sync-period", "1s", prefix=shim.prefix).start()
    good = health_check(host)
    rule = agent.rules("KUBE-NODEPORTS", "filter")
    host.api.put(endpoint_slice("local", objects.terminating(POD), elsewhere))
    until(lambda: health_check(host).status == 503, what=agent.recent_log)
    no_endpoints = health_check(host)
    rule_without_endpoints = agent.rules("KUBE-NODEPORTS", "filter")
    host.api.put(endpoint_slice("local", endpoint(POD)))
    until(lambda: health_check(host).status == 200, what=agent.recent_log)
    shim.fail(".")
    host.api.put(service("other", "10.96.0.2"))
    until(lambda: health_check(host).status == 503, what=agent.recent_log)
    unhealthy = health_check(host)
    shim.fail(None)
    host.api.put(local_service(number=HEALTH_PORT + 1))
    until(lambda: health_check(host, number=HEALTH_PORT + 1).status == 200, what=agent.recent_log)
    moved = health_check(host).status
    host.api.delete("Service", "local")
    until(lambda: health_check(host, number=HEALTH_PORT + 1).status == 0, what=agent.recent_log)

    assert good.status == 200
    assert good.headers["X-Load-Balancing-Endpoint-Weight"] == "2"
    assert json.loads(good.body) == {
        "service": {"namespace": "default", "name": "local"},
        "localEndpoints": 2,
        "serviceProxyHealthy": True,
    }
    assert json.loads(no_endpoints.body)["localEndpoints"] == 0
    assert no_endpoints.headers["X-Load-Balancing-Endpoint-Weight"] == "0"
    assert f"--dport {HEALTH_PORT} -j ACCEPT" in rule
    assert rule_without_endpoints == rule
    assert (json.loads(unhealthy.body)["localEndpoints"], unhealthy.status) == (1, 503)
    assert json.loads(unhealthy.body)["serviceProxyHealthy"] is False
    assert moved == 0


def test_health_check_port_in_use_is_reported_and_retried(host: Host) -> None:
    """The bind failure appears in an Event, the log and a metric, and other ports still work.

    Once the port is free, the agent binds it without waiting for a sync.
    """
    taken = host.namespace.call(socket.create_server, ("", HEALTH_PORT))
    host.api.put(
        local_service(), endpoint_slice("local", endpoint(POD)),
        local_service("fine", "10.96.0.2", HEALTH_PORT + 1), endpoint_slice("fine", endpoint(POD)),
    )  # fmt: skip
    with taken:
        agent = host.agent("--iptables-sync-period", "1h").start()
        line = agent.wait_logged("cannot bind health check node port, retrying")
        reason = "FailedToStartServiceHealthcheck"
        event = until(lambda: [e for e in host.api.events if e["reason"] == reason])[0]
        failing = agent.metric("onenth_health_check_ports_failing")
        condition = agent.metric(
            "onenth_condition", reason="HealthCheckPortUnbound", degrades="false"
        )
        fine = health_check(host, number=HEALTH_PORT + 1).status
    until(lambda: health_check(host).status == 200, what=agent.recent_log)

    assert (line["service"], line["port"]) == ("default/local", HEALTH_PORT)
    assert event["type"] == "Warning"
    assert "default/local" in event["note"]
    assert str(HEALTH_PORT) in event["note"]
    assert failing == condition == 1
    assert fine == 200
    assert agent.metric("onenth_health_check_ports_failing") == 0
    assert agent.metric("onenth_health_check_ports_open") == 2


def test_load_balancer_without_a_valid_source_range_is_closed_and_reported(host: Host) -> None:
    """kube-proxy would allow all clients."""
    host.api.put(
        service(
            "web", "10.96.0.1", type="LoadBalancer", ingress=["203.0.113.1"],
            loadBalancerSourceRanges=["192.0.2.0"],
        ),
        endpoint_slice("web", endpoint(POD)),
    )  # fmt: skip
    agent = host.agent().start()
    (event,) = until(lambda: host.api.events, what=agent.recent_log)
    reasons = [line["reason"] for line in agent.logged("invalid part of object ignored")]
    rules = str(agent.tables()["nat"])

    assert (event["type"], event["reason"]) == ("Warning", "LoadBalancerClientsDenied")
    assert event["note"].startswith("Service default/web: its load balancer denies all IPv4")
    assert reasons == [
        "load balancer source range '192.0.2.0' is not a CIDR",
        event["note"].removeprefix("Service default/web: "),
    ]
    assert "-d 203.0.113.1/32" in rules
    assert "KUBE-FW-" in rules


def test_address_conflict_between_services_is_reported(host: Host) -> None:
    """Service "a" claims the cluster IP of Service "dns" as an external IP, but "dns" keeps it.

    The log, an Event and a metric report the conflict. Once "dns" is deleted, "a" gets the IP.
    """
    host.api.put(
        service("dns", CLUSTER_IP), endpoint_slice("dns", endpoint(POD)),
        service("a", "10.96.0.2", externalIPs=[CLUSTER_IP]), endpoint_slice("a", endpoint(REMOTE)),
    )  # fmt: skip
    agent = host.agent().start()
    (event,) = until(lambda: host.api.events, what=agent.recent_log)
    (line,) = agent.logged("invalid part of object ignored")
    invalid_count = agent.metric("onenth_invalid_objects", kind="Service")
    before = [rule for rule in agent.rules().splitlines() if f"-d {CLUSTER_IP}/32" in rule]
    host.api.delete("Service", "dns")
    agent.wait_rules("default/a external IP")

    assert (event["type"], event["reason"]) == ("Warning", "AddressConflict")
    assert (
        event["note"]
        == f"Service default/a: {CLUSTER_IP} port 80/tcp belongs to Service default/dns"
    )
    assert (line["object"], invalid_count) == ("default/a", 1)
    assert len(before) == 1
    assert "default/dns cluster IP" in before[0]
    assert agent.metric("onenth_invalid_objects", kind="Service") == 0


def test_health_check_ports_listen_where_node_ports_do(host: Host) -> None:
    """Only IPs within ``nodePortAddresses`` are served, including those added after startup."""
    dual_stack = local_service()
    dual_stack["spec"] |= {"clusterIPs": [CLUSTER_IP, "fd00:96::1"], "ipFamilies": ["IPv4", "IPv6"]}
    host.api.put(
        dual_stack,
        endpoint_slice("local", endpoint(POD), suffix="4"),
        endpoint_slice("local", endpoint("fd00::1"), suffix="6"),
    )
    ranges = "192.0.2.0/24,2001:db8::/64"
    flags = ["--nodeport-addresses", ranges, "--node-ip", ",".join(HOST_IPS)]
    agent = host.agent(*flags, "--iptables-sync-period", "1s").start()
    at_start = [health_check(host, address).status for address in (HOST_IPS[0], f"[{HOST_IPS[1]}]")]
    elsewhere = health_check(host, "127.0.0.1").status
    host.namespace.run(["ip", "address", "add", "192.0.2.77", "dev", "lo"])
    until(lambda: health_check(host, "192.0.2.77").status == 200, what=agent.recent_log)
    host.namespace.run(["ip", "address", "del", HOST_IPS[0], "dev", "lo"])
    until(lambda: health_check(host, HOST_IPS[0]).status == 0, what=agent.recent_log)
    rest = [health_check(host, address).status for address in ("192.0.2.77", f"[{HOST_IPS[1]}]")]

    assert at_start == [200, 200]
    assert elsewhere == 0
    assert rest == [200, 200]


# Metrics and logs -------------------------------------------------------------------------


def test_no_changes_stay_pending_in_an_idle_cluster(host: Host) -> None:
    """An object change that affects no rule counts in ``changes_total``, but not as pending."""
    host.api.put(
        service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD)), service("b", "10.96.0.2")
    )
    agent = host.agent().start()
    host.api.delete("Service", "a")
    agent.wait_rules(CLUSTER_IP, gone=True)
    host.api.delete("EndpointSlice", "a-1")  # as the garbage collector would
    host.api.put(service("b", "10.96.0.2", labels={"a": "b"}))
    prefix = "kubeproxy_sync_proxy_rules"
    until(lambda: agent.metric(f"{prefix}_service_changes_total") == 4)
    until(lambda: agent.metric(f"{prefix}_endpoint_changes_total") == 2)

    assert agent.metric(f"{prefix}_service_changes_pending") == 0
    assert agent.metric(f"{prefix}_endpoint_changes_pending") == 0


def test_metrics_port_serves_proxy_mode_and_healthz(host: Host) -> None:
    """As in kube-proxy, neither body ends in a newline. Kubernetes' own tests read /proxyMode."""
    agent = host.agent().start()

    assert agent.get("/proxyMode", 10249).body == "iptables"
    assert agent.get("/healthz", 10249).body == "ok"


def test_log_has_one_json_line_for_the_settings_and_for_each_sync(host: Host) -> None:
    """Only non-default settings are logged. Each sync logs its IP family, cause and duration."""
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD)))
    agent = host.agent("--masquerade-all", environment={"ONENTH_VERBOSITY": "1"}).start()
    host.api.put(endpoint_slice("a", endpoint("10.0.0.2")))
    agent.wait_rules("10.0.0.2:8080")
    agent.wait_logged("synced", full=False)
    agent.stop()
    lines = agent.logs()
    (settings,) = agent.logged("settings that differ from the defaults")
    syncs = agent.logged("synced")

    assert all(list(line)[:3] == ["timestamp", "level", "event"] for line in lines)
    assert lines[0]["event"] == "starting"
    assert settings["iptables.masqueradeAll"] == "true"
    assert settings["logging.verbosity"] == "1"
    assert "dispatch" not in settings
    assert [(line["family"], line["full"], line["services"]) for line in syncs] == [
        ("IPv4", True, 1),
        ("IPv6", True, 0),
        ("IPv4", False, 1),
    ]
    assert "initial list (3)" in syncs[0]["why"]
    assert syncs[2]["why"] == ["EndpointSlice changed"]
    assert all(line["seconds"] > 0 for line in syncs)
    assert [line["transactions"] for line in syncs] == [3, 3, 1]  # one per table
    assert {line["level"] for line in lines} == {"info"}


def test_health_endpoints_return_json_details(host: Host) -> None:
    """/healthz and /livez use kube-proxy's fields, and /readyz reports list and sync progress."""
    agent = host.agent().start()
    health = json.loads(agent.get("/healthz").body)
    alive = json.loads(agent.get("/livez").body)
    ready = json.loads(agent.get("/readyz").body)

    assert health["healthy"] is health["nodeEligible"] is True
    assert set(health["status"]) == {"IPv4", "IPv6"}
    assert "nodeEligible" not in alive
    assert ready == {"ready": True, "listsComplete": True, "synced": {"IPv4": True, "IPv6": True}}
    assert agent.get("/nothing").status == 404
