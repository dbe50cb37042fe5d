"""Test how a running agent lists and watches objects, and how it copes with API server failures.

The agent uses the official Kubernetes client to talk to ``host.api``, a fake API server.
"""

import re
import shutil
import socket
import ssl
from pathlib import Path

import pytest

from tests.support import objects
from tests.support.fakes.apiserver import Fault
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import HOST_IPS, Host, RunningAgent, serve_api
from tests.support.objects import NODE, endpoint, endpoint_slice, service
from tests.support.paths import ROOT
from tests.support.wait import stays, until

PROXY_NAME = "service.kubernetes.io/service-proxy-name"
HEADLESS = "service.kubernetes.io/headless"
TLS = ROOT / "tests/data/tls"
CLUSTER_IP_A, CLUSTER_IP_B = "10.96.0.1", "10.96.0.2"
POD_A, POD_B = "10.0.0.1", "10.0.0.2"


def put_two_services(host: Host) -> None:
    """Add the Services ``a`` and ``b``, with one endpoint each, to the fake API server."""
    host.api.put(
        service("a", CLUSTER_IP_A),
        endpoint_slice("a", endpoint(POD_A)),
        service("b", CLUSTER_IP_B),
        endpoint_slice("b", endpoint(POD_B)),
    )


def wait_nat_rules(agent: RunningAgent, *wanted: str, without: tuple[str, ...] = ()) -> None:
    """Wait until the nat table contains every string in ``wanted`` and none in ``without``."""

    def rules_match() -> bool:
        nat = str(agent.tables().get("nat", {}))
        return all(text in nat for text in wanted) and not any(text in nat for text in without)

    until(rules_match, what=lambda: f"{wanted} without {without}: {agent.recent_log()}")


@pytest.mark.parametrize("late", ["services", "endpointslices", "nodes"])
def test_nothing_is_written_before_every_list_is_complete(host: Host, late: str) -> None:
    """While one initial list request hangs, the agent has no Service rules and isn't ready.

    Cutting the connection makes the agent retry the request, after which it syncs.
    """
    put_two_services(host)
    host.api.fail(Fault(hang=True), verb="list", plural=late)
    agent = host.agent().launch()
    kinds = {"services": "Service", "endpointslices": "EndpointSlice", "nodes": "Node"}
    for plural, kind in kinds.items():
        if plural != late:
            agent.wait_logged("initial list complete", kind=kind)
    until(lambda: agent.get("/readyz").status)
    has_no_rules = stays(lambda: "KUBE-SERVICES" not in agent.tables().get("nat", {}), 0.5)
    not_ready = agent.get("/readyz").status
    host.api.cut()
    agent.wait_ready()

    assert has_no_rules
    assert not_ready == 503
    wait_nat_rules(agent, f"{POD_A}:8080", f"{POD_B}:8080")


def test_stalled_watch_is_restarted(host: Host) -> None:
    """The agent times out a watch that stays open but sends nothing, and then catches up."""
    put_two_services(host)
    agent = host.agent("--api-read-timeout", "2s").start()
    ends, kind = "onenth_source_watch_ends_total", "EndpointSlice"
    until(lambda: host.api.watching("endpointslices"))
    host.api.stall()
    host.api.put(endpoint_slice("a", endpoint("10.0.0.11")))
    until(lambda: agent.metric(ends, kind=kind, reason="timeout"), what=agent.recent_log)
    unseen = agent.rules("KUBE-SERVICES") and "10.0.0.11" not in str(agent.tables()["nat"])
    host.api.resume()

    assert unseen
    wait_nat_rules(agent, "10.0.0.11:8080", f"{POD_B}:8080", without=(f"{POD_A}:8080",))


@pytest.mark.parametrize("label", [PROXY_NAME, HEADLESS])
def test_objects_with_an_exclusion_label_get_no_rules(host: Host, label: str) -> None:
    """The agent ignores an object while it has the service-proxy-name or headless label.

    As in kube-proxy, there is one exception: a Service that has a cluster IP is served even with
    the headless label.
    """
    labels = {label: "another"}
    put_two_services(host)
    agent = host.agent().start()
    wait_nat_rules(agent, f"{POD_A}:8080")
    host.api.put(service("a", CLUSTER_IP_A, labels=labels))
    if label == PROXY_NAME:
        wait_nat_rules(agent, f"{POD_B}:8080", without=(CLUSTER_IP_A, POD_A))
    host.api.put(service("a", CLUSTER_IP_A))
    wait_nat_rules(agent, f"{POD_A}:8080", CLUSTER_IP_A)
    host.api.put(endpoint_slice("a", endpoint(POD_A), labels=labels))
    wait_nat_rules(agent, without=(f"{POD_A}:8080",))
    # With its only EndpointSlice ignored, the Service has no endpoints and gets a REJECT rule.
    agent.wait_rules(f"-d {CLUSTER_IP_A}/32", table="filter", chain="KUBE-SERVICES")
    host.api.put(endpoint_slice("a", endpoint(POD_A)))
    wait_nat_rules(agent, f"{POD_A}:8080")
    agent.wait_rules(f"-d {CLUSTER_IP_A}/32", gone=True, table="filter", chain="KUBE-SERVICES")


def test_invalid_objects_are_logged_once_and_work_after_a_fix(host: Host) -> None:
    """The objects have null lists, ports without numbers and invalid addresses."""
    malformed: list[objects.Object] = [
        endpoint_slice("null", ports=None) | {"endpoints": None},
        endpoint_slice("no-number", endpoint("10.0.0.7"), ports=[{"name": "", "protocol": "TCP"}]),
        service("null", "10.96.0.5"),
        service("no-number", "10.96.0.6"),
        service("bad-ip", "10.96.0.300"),
    ]
    put_two_services(host)
    host.api.put(*malformed)
    agent = host.agent().start()
    line = agent.wait_logged("invalid part of object ignored", object="default/bad-ip")

    wait_nat_rules(agent, f"{POD_A}:8080", f"{POD_B}:8080", without=("10.0.0.7", "10.96.0.300"))
    rejected = agent.rules("KUBE-SERVICES", "filter")
    assert "-d 10.96.0.5/32" in rejected  # a Service without endpoints gets a REJECT rule
    assert "-d 10.96.0.6/32" in rejected
    assert "10.96.0.300" in line["reason"]
    assert agent.metric("onenth_invalid_objects", kind="Service") == 1
    host.api.put(service("bad-ip", "10.96.0.30"))
    agent.wait_rules("-d 10.96.0.30/32", table="filter", chain="KUBE-SERVICES")
    until(lambda: agent.metric("onenth_invalid_objects", kind="Service") == 0)
    logged_objects = [line["object"] for line in agent.logged("invalid part of object ignored")]
    assert sorted(logged_objects) == ["default/bad-ip", "default/no-number-1"]


def set_node_zone(host: Host, zone: str) -> objects.Object:
    """Give the agent's Node this zone label in the fake API server, and return the Node."""
    labels = {"topology.kubernetes.io/zone": zone}
    host.api.put(node := objects.node(*HOST_IPS, labels=labels))
    return node


def test_rules_track_the_node_zone(host: Host) -> None:
    """When the Node's zone label changes, the agent selects endpoints hinted for the new zone."""
    set_node_zone(host, "east")
    hints = {"east": "10.0.0.1", "west": "10.0.0.2"}
    host.api.put(
        service("near", CLUSTER_IP_A, trafficDistribution="PreferSameZone"),
        endpoint_slice(
            "near",
            *(endpoint(ip, None, hints={"forZones": [{"name": z}]}) for z, ip in hints.items()),
        ),
    )
    agent = host.agent().start()
    wait_nat_rules(agent, "10.0.0.1:8080", without=("10.0.0.2:8080",))
    set_node_zone(host, "west")
    wait_nat_rules(agent, "10.0.0.2:8080", without=("10.0.0.1:8080",))
    set_node_zone(host, "north")  # no hint names this zone, so all endpoints are used
    wait_nat_rules(agent, "10.0.0.1:8080", "10.0.0.2:8080")


def test_healthz_fails_while_the_node_is_being_removed(host: Host) -> None:
    """/healthz returns 503 if the Node is tainted by the autoscaler, terminating or deleted.

    /livez returns 200 throughout.
    """
    agent = host.agent().start()
    leaving = objects.node(*HOST_IPS, taints=[{"key": "ToBeDeletedByClusterAutoscaler"}])
    deleting = objects.node(*HOST_IPS)
    deleting["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"

    def livez_once_healthz_is(code: int) -> int:
        until(lambda: agent.get("/healthz").status == code, what=agent.recent_log)
        return agent.get("/livez").status

    assert livez_once_healthz_is(200) == 200
    for bad in (leaving, deleting):
        host.api.put(bad)
        assert livez_once_healthz_is(503) == 200
        host.api.put(objects.node(*HOST_IPS))
        assert livez_once_healthz_is(200) == 200
    host.api.delete("Node", NODE)
    assert livez_once_healthz_is(503) == 200
    line = agent.wait_logged("invalid part of object ignored", kind="Node", object=NODE)
    assert "using its last known addresses and pod CIDRs" in line["reason"]


def test_unknown_node_name_is_logged_with_a_suggested_fix(host: Host) -> None:
    """If no Node has the configured name, the log suggests hostnameOverride and /healthz fails."""
    agent = host.agent(node="node-1.example.internal").start()
    line = agent.wait_logged("Node not found")

    assert "hostnameOverride" in line["remedy"]
    assert agent.get("/healthz").status == 503


def pod_credentials(host: Host, token: str) -> list[str]:
    """Return a command prefix that provides service account credentials at their path in a pod.

    The files go on a private ``/run`` mount, so the host isn't affected.
    """
    directory = host.directory / "serviceaccount"
    directory.mkdir()
    shutil.copy(TLS / "ca.pem", directory / "ca.crt")
    (directory / "token").write_text(token, encoding="utf-8")
    (directory / "namespace").write_text("kube-system", encoding="utf-8")
    target = "/run/secrets/kubernetes.io/serviceaccount"
    script = (
        f'mount -t tmpfs none /run && mkdir -p {target} && cp {directory}/* {target}/ && exec "$@"'
    )
    return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"]


@pytest.mark.parametrize("code", [401, 403])
def test_denied_access_is_reported(host: Host, code: int) -> None:
    """Persistent 401 or 403 responses show up in ``onenth status`` and a metric, not /healthz."""
    put_two_services(host)
    agent = host.agent("--iptables-sync-period", "1s").start()
    host.api.fail(Fault(status=code), times=None)
    host.api.cut()
    until(lambda: (agent.metric("onenth_api_credentials_rejected_seconds") or 0) > 2)
    status = run_onenth(host.namespace, "status", check=True).stdout

    assert agent.get("/healthz").status == 200
    assert re.search(rf"no updates from the API server for \d+ s: {code}", " ".join(status.split()))
    wait_nat_rules(agent, f"{POD_A}:8080", f"{POD_B}:8080")


@pytest.mark.parametrize(
    ("before", "after", "code"),
    [("nft", "nft", 403), ("legacy", "nftables", 500), ("nftables", "nft", 500)],
)
def test_agent_restarted_without_the_api_server_is_healthy_while_rules_are_in_place(
    host: Host, before: str, after: str, code: int
) -> None:
    put_two_services(host)
    host.agent(backend=before).start().stop()
    host.api.fail(Fault(status=code), times=None)
    agent = host.agent("--iptables-sync-period", "200ms", backend=after).launch()
    agent.wait_logged("list failed")
    assert agent.get("/healthz").status == 200

    flush = "iptables-legacy -t nat -F" if before == "legacy" else "nft flush ruleset ip"
    host.namespace.run(flush.split())

    until(lambda: agent.get("/healthz").status == 503, what=agent.recent_log)


def test_watches_that_keep_failing_are_reported(host: Host) -> None:
    """Lists succeed, but the API server closes every Service watch immediately.

    A metric and ``onenth status`` report the failure, while /healthz still returns 200.
    """
    host.api.fail(Fault(body=b""), verb="watch", plural="services", times=None)
    agent = host.agent("--iptables-sync-period", "1s").start()
    until(lambda: (agent.metric("onenth_source_failure_seconds", kind="Service") or 0) > 2)
    status = " ".join(run_onenth(host.namespace, "status", check=True).stdout.split())

    assert "the API server closed the Service watch early" in status
    assert "Healthy" not in status
    assert agent.get("/healthz").status == 200


def test_agent_in_a_pod_starts_before_the_kubernetes_service_has_rules(host: Host) -> None:
    """The agent combines the pod's credentials with the address given in ``--api-server``.

    A pod's environment only names the cluster IP of the ``kubernetes`` Service, which is
    unreachable until the agent itself has programmed it.
    """
    environment = {"KUBERNETES_SERVICE_HOST": CLUSTER_IP_A, "KUBERNETES_SERVICE_PORT": "443"}
    tls = (TLS / "server.pem", TLS / "server.key")
    prefix = pod_credentials(host, "secret-token")
    with serve_api(host.namespace, host=HOST_IPS[0], tls=tls, token="secret-token") as api:  # noqa: S106
        host.namespace.run(["ip", "route", "add", "default", "dev", "lo"])
        port = int(api.url.rpartition(":")[2])
        ports = [{"name": "https", "port": port, "protocol": "TCP"}]
        api.put(
            objects.node(*HOST_IPS),
            service(
                "kubernetes", CLUSTER_IP_A, ports=[objects.port(443, name="https", target=port)]
            ),
            endpoint_slice("kubernetes", endpoint(HOST_IPS[0]), ports=ports),
        )
        flags = ("--api-server", api.url, "--tls-server-name", "kubernetes.default.svc")
        agent = host.agent(*flags, source=None, prefix=prefix, environment=environment)
        before = host.namespace.call(is_api_server_reachable, CLUSTER_IP_A)
        agent.start()
        after = host.namespace.call(is_api_server_reachable, CLUSTER_IP_A)
        status = agent.stop()

    assert (before, after) == (False, True)
    assert status == 0


def is_api_server_reachable(address: str) -> bool:
    """Return whether port 443 of ``address`` serves a valid kubernetes.default.svc certificate."""
    context = ssl.create_default_context(cafile=TLS / "ca.pem")
    try:
        with (
            socket.create_connection((address, 443), 1) as connection,
            context.wrap_socket(connection, server_hostname="kubernetes.default.svc"),
        ):
            return True
    except OSError:
        return False


CRASHING_AGENT = """\
from agent.cli.main import main
from agent.proxy.cluster.api_source import _Reflector
from agent.proxy.conntrack.udp_cleaner import UdpCleaner

{method} = lambda _: 1 / 0
main()
"""


@pytest.mark.parametrize("method", ["UdpCleaner._run", "_Reflector._list"])
def test_the_agent_exits_if_a_thread_crashes(host: Host, tmp_path: Path, method: str) -> None:
    (tmp_path / "crashing_agent.py").write_text(CRASHING_AGENT.format(method=method))
    environment = {"PYTHONPATH": f"{ROOT}:{tmp_path}"}
    agent = host.agent(module="crashing_agent", environment=environment).launch()

    assert agent.wait() == 1
    assert agent.logged("thread died, exiting")
