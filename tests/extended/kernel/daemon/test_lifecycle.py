"""Test how the agent starts and stops: signals, exit codes and restarts.

A *restore* is one run of iptables-restore. A *backend* is an iptables variant, nft or legacy.
"""

import fcntl
import os
import signal
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from agent.linux.sysctl import ROUTE_LOCALNET
from tests.support import objects
from tests.support.fakes.apiserver import Fault
from tests.support.netns.connections import no_connection_fails
from tests.support.netns.running import (
    BACKENDS,
    LOCALHOST_NODE_PORTS,
    Host,
    RunningAgent,
    iptables,
    serve_api,
    tables,
)
from tests.support.netns.shim import Shim, without_iptables
from tests.support.objects import NODE, endpoint, endpoint_slice, port, service
from tests.support.wait import stays, until

CLUSTER_IP, POD_IP = "10.96.0.1", "10.0.0.1"
EVERY_BACKEND = pytest.mark.parametrize("backend", BACKENDS)


def put_service(host: Host) -> None:
    """Add a Service with one endpoint to the fake API server."""
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD_IP)))


def run_until_exit(agent: RunningAgent) -> tuple[int, str]:
    """Run an agent that must exit by itself, and return its exit status and output."""
    agent.launch()
    status = agent.wait()
    return status, agent.recent_log()


# Shutdown ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("backend", "number"), [("nft", signal.SIGTERM), ("legacy", signal.SIGINT)]
)
def test_agent_finishes_the_running_restore_after_a_signal(
    host: Host, tmp_path: Path, backend: str, number: signal.Signals
) -> None:
    """The test changes an IPv4 and an IPv6 Service, and signals the agent during the IPv4 restore.

    The agent completes that restore, skips the pending IPv6 change, and exits with status 0,
    leaving its rules in place.
    """
    put_service(host)
    host.api.put(service("b", "fd00:96::2"), endpoint_slice("b", endpoint("fd00::2")))
    shim = Shim(tmp_path)
    agent = host.agent(backend=backend, prefix=shim.prefix).start()
    shim.hold("10.0.0.2:8080")
    host.api.put(
        endpoint_slice("a", endpoint("10.0.0.2")), endpoint_slice("b", endpoint("fd00::3"))
    )
    until(lambda: any("10.0.0.2:8080" in text for text in shim.inputs()))
    agent.send(number)
    shim.hold(None)
    status = agent.wait()

    assert status == 0
    assert "10.0.0.2:8080" in str(agent.tables()["nat"])
    assert "[fd00::3]:8080" not in str(agent.tables("IPv6")["nat"])
    assert "[fd00::2]:8080" in str(agent.tables("IPv6")["nat"])
    assert agent.logs()[-1]["event"] == "stopped, leaving rules in place"
    assert agent.logs()[-1]["signal"] == number.name
    assert agent.stderr() == ""


def test_agent_finishes_a_restore_that_waits_for_the_lock_after_sigterm(
    host: Host, tmp_path: Path
) -> None:
    """The agent exits only after the restore acquires the xtables lock and writes the rules."""
    put_service(host)
    lock = tmp_path / "lock"
    agent = host.agent(backend="legacy", environment={"XTABLES_LOCKFILE": str(lock)}).start()
    descriptor = os.open(lock, os.O_RDWR | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    host.api.put(endpoint_slice("a", endpoint("10.0.0.2")))
    until(lambda: "iptables-restore" in command_lines(host.namespace))
    agent.send(signal.SIGTERM)
    waits = stays(lambda: agent.running, 0.3)
    os.close(descriptor)

    assert waits
    assert agent.wait() == 0
    assert "10.0.0.2:8080" in str(agent.tables()["nat"])


def command_lines(namespace: Namespace) -> str:
    """Return the command lines of the processes in a namespace."""
    paths = [f"/proc/{pid}/cmdline" for pid in namespace.pids()]
    return namespace.run(["cat", *paths], check=False).stdout


def test_agent_writes_no_rules_after_sigterm_during_the_first_list(host: Host) -> None:
    """The API server hangs on every list request, which must not prevent a clean exit."""
    put_service(host)
    host.api.fail(Fault(hang=True), verb="list", times=None)
    agent = host.agent(new_interpreter=True).launch()
    agent.wait_logged("starting")
    status = agent.stop()

    assert status == 0
    assert "KUBE-SERVICES" not in agent.tables().get("nat", {})


# Exit codes -------------------------------------------------------------------------------


def test_misspelled_config_key_is_a_usage_error(host: Host) -> None:
    """The agent suggests the correct key, and exits with status 2 without writing any rules."""
    config = host.directory / "config.yaml"
    config.write_text("iptables: {syncPeriode: 30s}\n", encoding="utf-8")
    agent = host.agent("--config", str(config))
    status, output = run_until_exit(agent)

    assert status == 2
    assert "iptables.syncPeriode (did you mean iptables.syncPeriod?)" in output
    assert agent.tables() == {}


def test_missing_manifest_path_is_a_usage_error(host: Host) -> None:
    """The agent exits with status 2 and names the path in the error."""
    missing = host.directory / "missing"
    status, output = run_until_exit(host.agent(source=missing))

    assert status == 2
    assert str(missing) in output


@pytest.mark.parametrize(
    ("flags", "node", "message"),
    [
        (["--iptables-sync-period=soon"], NODE, "--iptables-sync-period: 'soon' is not a duration"),
        (["--kubeconfig=missing.yaml"], NODE, "kubeconfig missing.yaml"),
        ([], "", "--node-name"),
    ],
)
def test_invalid_configuration_leaves_the_kernel_unchanged(
    host: Host, flags: list[str], node: str, message: str
) -> None:
    """The agent exits with status 2 before it writes any sysctl, nfacct counter or rule."""
    agent = host.agent(*flags, LOCALHOST_NODE_PORTS, source=None, node=node, backend="")
    status, output = run_until_exit(agent)
    localnet = host.namespace.call(Path("/proc/sys", ROUTE_LOCALNET).read_text)

    assert (status, agent.logs()) == (2, [])
    assert message in output
    assert localnet.strip() == "0"
    assert host.namespace.run(["nfacct", "list"]).stdout == ""
    assert [tables(host.namespace, backend) for backend in BACKENDS] == [{}, {}]


def test_messages_before_startup_use_the_configured_log_format(host: Host) -> None:
    """A warning about credentials, logged before the ``starting`` event, is already in JSON."""
    agent = host.agent("--api-server", host.api.url).start()
    events = [line["event"] for line in agent.logs()]

    assert events[:2] == ["sending credentials to the API server unencrypted", "starting"]


@EVERY_BACKEND
def test_agent_without_net_admin_exits_with_3(host: Host, backend: str) -> None:
    """The error names the missing capability."""
    dropped = ["setpriv", "--bounding-set", "-net_admin", "--inh-caps", "-net_admin"]
    agent = host.agent(backend=backend, prefix=dropped)
    status, output = run_until_exit(agent)

    assert status == 3
    assert "NET_ADMIN" in output
    assert "run as root, or in a container" in output
    assert "Traceback" not in output
    assert agent.logs() == []
    assert "KUBE-SERVICES" not in tables(host.namespace, backend).get("nat", {})


def test_agent_without_iptables_exits_with_3(host: Host, tmp_path: Path) -> None:
    """The error names the package to install."""
    status, output = run_until_exit(host.agent(backend="", prefix=without_iptables(tmp_path)))

    assert status == 3
    assert "install the iptables package" in output


def test_agent_stops_cleanly_while_its_first_list_is_forbidden(host: Host) -> None:
    """The agent keeps retrying until it is stopped, and writes no rules from an incomplete view."""
    host.api.fail(Fault(status=403), verb="list", plural="endpointslices", times=None)
    # Tests normally fork the agent. Start a new interpreter instead, to check that Python can shut
    # down while other threads are still waiting for API responses.
    agent = host.agent(new_interpreter=True).launch()
    until(lambda: len(agent.logged("list failed")) >= 2, what=agent.recent_log)

    assert agent.stop() == 0
    assert "KUBE-SERVICES" not in agent.tables().get("nat", {})


@EVERY_BACKEND
def test_service_rules_in_the_other_backend_prevent_startup(host: Host, backend: str) -> None:
    """The agent is configured for nft but finds KUBE-SERVICES in legacy, or vice versa.

    It exits with status 1, and suggests cleaning up the other backend or switching to it.
    """
    other = {"nft": "legacy", "legacy": "nft"}[backend]
    iptables(host.namespace, other, "-t", "nat", "-N", "KUBE-SERVICES")
    agent = host.agent(backend=backend)
    status, output = run_until_exit(agent)

    assert status == 1
    assert f"onenth cleanup --backend {other}" in output
    assert f"set iptables.backend to {other}" in output.replace("\n", " ")
    assert "KUBE-SERVICES" not in agent.tables().get("nat", {})


@pytest.mark.parametrize("backend", BACKENDS)
def test_kubelet_hint_selects_the_backend(host: Host, backend: str) -> None:
    """With no backend configured, the agent uses the one that has KUBE-IPTABLES-HINT."""
    iptables(host.namespace, backend, "-t", "mangle", "-N", "KUBE-IPTABLES-HINT")
    put_service(host)
    agent = host.agent(backend="").start()

    assert agent.logged("iptables")[0]["backend"] == backend
    assert f"{POD_IP}:8080" in str(tables(host.namespace, backend)["nat"])


def test_address_in_use_is_fatal_only_with_bind_address_hard_fail(host: Host) -> None:
    """A first agent holds the health port, so two later agents can't bind it.

    The one with ``--bind-address-hard-fail`` exits with status 1. The other syncs anyway and keeps
    retrying the bind.
    """
    put_service(host)
    holder = host.agent("--iptables-sync-period", "1h").start()
    hard = host.agent("--bind-address-hard-fail")
    status, output = run_until_exit(hard)
    soft = host.agent("--metrics-bind-address", "127.0.0.1:10250").launch()
    soft.wait_logged("cannot bind address, retrying")
    soft.wait_logged("synced", family="IPv6")

    assert status == 1
    assert "cannot listen on 0.0.0.0:10256" in output
    assert holder.running
    assert soft.running


# Restarts ---------------------------------------------------------------------------------


@EVERY_BACKEND
def test_restart_changes_no_rule_and_breaks_no_connection(tmp_path: Path, backend: str) -> None:
    """The agent is restarted twice under live traffic: after a clean stop, and after SIGKILL."""
    with Testbed(pods=3) as testbed, serve_api(testbed.node) as api:
        testbed.serve()
        pods = [endpoint(pod.ips[0]) for pod in testbed.pods]
        api.put(objects.node(*NODE_IPS), service("a", CLUSTER_IP), endpoint_slice("a", *pods))
        flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS))
        agent = RunningAgent(
            testbed.node, tmp_path, api, *flags, backend=backend, new_interpreter=True
        )
        agent.start()
        before = agent.tables(), agent.tables("IPv6")
        with no_connection_fails(testbed, (CLUSTER_IP, 80)):
            agent.stop()
            agent.start()
            agent.stop(signal.SIGKILL)
            agent.start()
        after = agent.tables(), agent.tables("IPv6")
        agent.stop()

    assert after == before


@pytest.mark.parametrize(
    "rule",
    [
        ("-N", 'A"B'),
        ("-A", "INPUT", "-i", 'a"b'),
        ("-A", "INPUT", "-m", "comment", "--comment", '19" rack\nline two'),
    ],
)
def test_quotation_mark_in_foreign_rules_does_not_block_the_sync(
    host: Host, rule: tuple[str, ...]
) -> None:
    """The agent must parse iptables-save output in which another program's rule has a lone ``"``.

    iptables-save escapes quotation marks in comments, but not in chain or interface names.
    """
    host.namespace.run(["xtables-nft-multi", "iptables", *rule])

    assert host.agent().start().get("/readyz").status == 200


@pytest.mark.parametrize(
    ("backend", "extension"), [("nft", "tcp"), ("nft", "udp"), ("legacy", "NAT")]
)
def test_agent_with_a_broken_iptables_keeps_the_old_rules_and_stays_unready(
    host: Host, tmp_path: Path, backend: str, extension: str
) -> None:
    """A rolling update to such an image stops at the first node."""
    libraries = tmp_path / "xtables"
    libraries.mkdir()
    for library in Path("/usr/lib").glob("*/xtables/*.so"):
        if not library.resolve().stem.endswith(extension):
            (libraries / library.name).symlink_to(library)
    put_service(host)
    udp = [port(53, protocol="UDP")]
    host.api.put(service("dns", "10.96.0.10", ports=udp), endpoint_slice("dns", POD_IP, ports=udp))
    old = host.agent(backend=backend).start()
    old.stop()
    rules = old.tables()

    new = host.agent(backend=backend, environment={"XTABLES_LIBDIR": str(libraries)}).launch()
    error = new.wait_logged("sync failed", family="IPv4")["error"]

    assert "rules of a sample Service" in error
    assert (new.tables(), new.get("/readyz").status) == (rules, 503)
