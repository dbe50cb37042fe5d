"""Run the kubectl plugin in tests, and build fake nodes for it to query.

The plugin execs ``onenth`` commands in the agent's pod on each node. A fake node handles them with
an *exec handler* (``RunCommand``), a function from the command's arguments to its output. The
*sample rules* are ``SAMPLE_RULES``, which include the Service shop/web.
"""

import os
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from click.testing import CliRunner, Result

from agent.cli.main import load_command
from agent.diagnostics.probe.model import Fate
from agent.diagnostics.top.statistics import EndpointRow, Row
from agent.report.status.document import ActiveCondition, FamilyStatus, Status
from agent.report.status.summary import summarize
from kubectl_onenth.commands import plugin
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects, programs
from tests.support.fakes.dumps import IPS, rules_for, sample_store, saved
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, RunCommand
from tests.support.kubectl_onenth.inspected_node import DROPPED, InspectedNode
from tests.support.objects import Object
from tests.support.paths import ROOT

SAMPLE_RULES = saved(rules_for(sample_store()))
#: Maps each endpoint IP of shop/web to the name of its node.
ENDPOINT_NODES = dict(zip(IPS, ("node-1", "node-1", "node-2"), strict=True))


def kubectl_onenth(cluster: ExecCluster, *argv: str, **variables: str) -> Result:
    """Run the plugin in-process against a fake cluster, with ``variables`` in its environment."""
    environment = {"KUBECONFIG": str(cluster.kubeconfig), **variables}
    return CliRunner().invoke(plugin, argv, env=environment, catch_exceptions=False)


def install_plugin(directory: Path, kubeconfig: Path) -> dict[str, str]:
    """Write the project's console scripts to ``directory``, as installing the package would.

    Returns an environment in which kubectl finds the plugin and uses ``kubeconfig``.
    """
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["scripts"]
    for name, entry_point in scripts.items():
        module, _, function = entry_point.partition(":")
        script = f"#!{sys.executable}\nfrom {module} import {function}\n{function}()\n"
        (directory / name).write_text(script, "utf-8")
        (directory / name).chmod(0o755)
    path = f"{directory}{os.pathsep}{programs.search_path()}"
    return {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT), "KUBECONFIG": str(kubeconfig)}


def web_objects(**spec: Any) -> list[Object]:
    """Return the Service shop/web from the sample rules, and its EndpointSlice.

    The endpoints are the pods web-1 to web-3 on ``ENDPOINT_NODES``. Pass ``type="NodePort"`` to
    also give the Service the node port that it has in the sample rules.
    """
    ports = [objects.port(name="http", node_port=30080 if "type" in spec else 0)]
    endpoints = (
        objects.endpoint(ip, node, targetRef={"name": f"web-{number}"})
        for number, (ip, node) in enumerate(ENDPOINT_NODES.items(), 1)
    )
    slice_ports = [{"name": "http", "port": objects.TARGET}]
    return [
        objects.service("web", "10.96.0.1", namespace="shop", ports=ports, **spec),
        objects.endpoint_slice("web", *endpoints, namespace="shop", ports=slice_ports),
    ]


def with_rules(rules: str = SAMPLE_RULES, **fields: Any) -> RunCommand:
    """Return an exec handler for a node with these rules, and these ``NodeReport`` fields."""
    return InspectedNode(rules, fields=fields)


def connecting(result: str = "accepted") -> RunCommand:
    """Return an exec handler for the sample rules, where every connection ends with ``result``."""
    return InspectedNode(SAMPLE_RULES, connect=lambda _: result)


def printing(result: object) -> RunCommand:
    """Return an exec handler that outputs ``result`` as JSON.

    The real command still parses the arguments, so invalid ones raise an error.
    """

    def run(arguments: Sequence[str]) -> CommandOutput:
        name, *options = arguments
        load_command(name).make_context(name, options)
        return CommandOutput(0, msgspec.json.encode(result))

    return run


def agent_status(
    *families: FamilyStatus,
    mode: str = "iptables",
    conditions: Sequence[ActiveCondition] = (),
    **pending: int,
) -> Status:
    """Build an agent's status report, timestamped 12:05:00.

    ``families`` defaults to IPv4 only, last synced 12 seconds before that timestamp.
    """
    families = families or (synced_family(),)
    summary = summarize(families, conditions)
    return Status(
        state=summary.state,
        summary=summary.text,
        mode=mode,
        facts={"node": "node-1"},
        at="2026-01-31T12:05:00Z",
        started="2026-01-31T12:00:00Z",
        pending=pending,
        families=families,
        invalid_objects=(),
        events=(),
        event_counts={},
        conditions=tuple(conditions),
    )


def synced_family(family: str = "IPv4", **fields: Any) -> FamilyStatus:
    """Build the status of an IP family that, by default, was last synced at 12:04:48."""
    return FamilyStatus(family, **{"last_sync": "2026-01-31T12:04:48Z", **fields})


def connections(*endpoints: EndpointRow, service: str = "shop/web:http", **fields: Any) -> Row:
    """Build one Service port's connection statistics, as ``onenth top`` reports them.

    The Service-wide totals are placeholders, because the plugin uses the per-endpoint numbers.
    """
    row = Row("IPv4", service, "tcp", 0.0, 0, 0, endpoints)
    return msgspec.structs.replace(row, **fields)


def healthy_nodes(count: int, **fields: Any) -> list[FakeNode]:
    """Return ``count`` nodes with the sample rules, named node-1, node-2 and so on."""
    return [FakeNode(f"node-{number}", with_rules(), **fields) for number in range(1, count + 1)]


def large_cluster(count: int, delay: float) -> list[FakeNode]:
    """Return healthy nodes, except that node-7 has no rules for shop/web and node-9 has no agent.

    Each command takes ``delay`` seconds.
    """
    nodes = healthy_nodes(count, delay=delay)
    nodes[6].run = with_rules(saved(rules_for(sample_store("web"))))
    nodes[8].run = None
    return nodes


def with_firewall(fate: Fate = DROPPED) -> RunCommand:
    """Return an exec handler for the sample rules, where every probe meets ``fate``."""
    return InspectedNode(SAMPLE_RULES, firewall=lambda *_: fate)
