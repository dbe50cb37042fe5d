"""Test how ``status`` and ``verify`` show the addresses and ports that nodes refuse to serve."""

import pytest
from msgspec.structs import replace

from agent.proxy.cluster.objects import Kind
from agent.proxy.state.services import AddressPolicy, service_ports
from agent.proxy.sync.events import ObjectChecked
from tests.support.decoded import key, service
from tests.support.kubectl_onenth.exec_cluster import FakeNode
from tests.support.kubectl_onenth.plugin import agent_status, kubectl_onenth, printing
from tests.support.report.reporting_harness import ReportingHarness


def node_with(web):
    """Return a node whose agent has the default allowlists, and has validated ``web``."""
    reporter = ReportingHarness().reporter
    _, problems = service_ports(web, AddressPolicy(external=()))
    reporter.observe(ObjectChecked(Kind.SERVICE, key(), problems))
    found = reporter.status()
    status = replace(agent_status(), invalid_objects=found.invalid_objects, unserved=found.unserved)
    commands = {
        "status": printing(status),
        "verify": printing({"findings": [], "unserved": found.unserved}),
    }
    return FakeNode("a", lambda arguments: commands[arguments[0]](arguments))


@pytest.mark.parametrize("command", [["status"], ["verify", "-A"]])
def test_an_ignored_external_ip_is_on_the_first_line_and_leaves_the_exit_status(cluster, command):
    cluster.reset([node_with(service(externalIPs=["198.51.100.7"]))])

    result = kubectl_onenth(cluster, *command)

    assert result.stdout.splitlines()[0] == "not served: 198.51.100.7 of shop/web"
    assert "allowedExternalIPs" in result.stdout
    assert result.exit_code == 0


def test_verify_leaves_out_what_another_namespace_is_refused(cluster):
    cluster.reset([node_with(service(externalIPs=["198.51.100.7"]))])

    assert "198.51.100.7" not in kubectl_onenth(cluster, "verify", "-n", "default").stdout


def test_a_loopback_load_balancer_ip_is_only_a_note(cluster):
    cluster.reset([node_with(service(ingress=["127.0.0.1"]))])

    first, *lines = kubectl_onenth(cluster, "status").stdout.splitlines()

    assert "not served" not in first
    assert "127.0.0.1 is a loopback address" in lines[lines.index("Notes") + 1]
