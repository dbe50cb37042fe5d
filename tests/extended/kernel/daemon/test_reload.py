"""Test how a running agent reacts to configuration file changes, SIGHUP and SIGUSR1."""

import signal
from pathlib import Path

import pytest

from tests.support.netns.running import Host, RunningAgent
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import stays, until

CLUSTER_IP, POD_IP = "10.96.0.1", "10.0.0.1"
CHANGED = "configuration changed, exiting for restart"


@pytest.fixture
def config(host: Host) -> Path:
    """Write a configuration file and return its path. Also add a Service to the fake API server."""
    path = host.directory / "config.yaml"
    path.write_text("iptables: {masqueradeBit: 14}\n", encoding="utf-8")
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD_IP)))
    return path


def start(host: Host, config: Path) -> RunningAgent:
    return host.agent("--config", str(config)).start()


def test_changed_config_makes_the_agent_exit_for_a_restart(host: Host, config: Path) -> None:
    """The agent exits with status 1 and leaves its rules. The new setting applies on restart."""
    agent = start(host, config)
    config.write_text("iptables: {masqueradeBit: 15}\n", encoding="utf-8")
    status = agent.wait()
    last_line, rules_after_exit = agent.logs()[-1], agent.rules("KUBE-MARK-MASQ")
    agent.start()

    assert status == 1
    assert (last_line["event"], last_line["keys"]) == (CHANGED, ["iptables.masqueradeBit"])
    assert "0x4000" in rules_after_exit
    assert "0x8000" in agent.rules("KUBE-MARK-MASQ")


def test_the_file_is_reloaded_if_its_option_precedes_the_command(host: Host, config: Path) -> None:
    swap = 'python=$1 module=$3; shift 3; exec "$python" -m "$module" --config "$0" "$@"'
    agent = host.agent(prefix=["sh", "-c", swap, str(config)]).start()
    config.write_text("iptables: {masqueradeBit: 15}\n", encoding="utf-8")

    assert (agent.wait(), agent.logs()[-1]["event"]) == (1, CHANGED)


def test_invalid_or_unchanged_config_does_not_stop_the_agent(host: Host, config: Path) -> None:
    """SIGHUP rereads a file that is first invalid, then changed only by a comment, then missing.

    The agent must keep running and syncing through all three.
    """
    agent = start(host, config)
    config.write_text("iptables: {masqueradeBit: 77, syncPeriod: 60s}\n", encoding="utf-8")
    agent.send(signal.SIGHUP)
    error_line = agent.wait_logged("configuration file is invalid, ignoring it")
    config.write_text("# a comment\niptables: {masqueradeBit: 14}\n", encoding="utf-8")
    agent.send(signal.SIGHUP)
    agent.wait_logged("configuration file changed, settings are the same")
    config.unlink()
    agent.send(signal.SIGHUP)
    keeps_running = stays(lambda: agent.running, 1)
    host.api.put(endpoint_slice("a", endpoint("10.0.0.2")))
    agent.wait_rules("10.0.0.2:8080")

    assert "iptables.masqueradeBit in the configuration file" in error_line["error"]
    assert keeps_running
    assert agent.stop() == 0


def test_sighup_without_a_config_file_stops_the_agent_cleanly(host: Host) -> None:
    """With no file to reload, SIGHUP is a terminal hangup: the agent exits and leaves its rules."""
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD_IP)))
    agent = host.agent().start()

    assert agent.stop(signal.SIGHUP) == 0
    assert f"{POD_IP}:8080" in str(agent.tables()["nat"])


def test_sigusr1_logs_the_status(host: Host, config: Path) -> None:
    """The agent logs the same data that /statusz serves, and keeps running."""
    agent = start(host, config)
    agent.send(signal.SIGUSR1)
    status = agent.wait_logged("status")["status"]
    until(lambda: agent.get("/readyz").status == 200)

    assert [family["family"] for family in status["families"]] == ["IPv4", "IPv6"]
    assert status["families"][0]["services"] == 1
    assert agent.running
