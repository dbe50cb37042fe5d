"""Check that a malformed or hostile response from a node can't crash the kubectl plugin.

The plugin runs ``onenth`` commands on the nodes and parses their JSON output, which is untrusted.
"""

import functools
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.addresses import Family
from agent.diagnostics.plugin_format import Identity, format_digest
from agent.diagnostics.top.statistics import EndpointRow
from agent.report.checks.findings import Finding, FindingKind, missing_route
from kubectl_onenth.api import agent_runner
from kubectl_onenth.api.cluster_client import ClusterClient
from kubectl_onenth.api.kubeconfig import load_context
from kubectl_onenth.api.pod_exec import PodExec
from kubectl_onenth.reports.responses import CommandOutput
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, pod
from tests.support.kubectl_onenth.inspected_node import DROPPED, InspectedNode
from tests.support.kubectl_onenth.plugin import (
    SAMPLE_RULES,
    agent_status,
    connections,
    healthy_nodes,
    kubectl_onenth,
    synced_family,
    web_objects,
)
from tests.support.kubectl_onenth.shop import answering, dns_service
from tests.support.wait import DEADLINE

_FINDING = Finding(kind=FindingKind.DRIFT, family=Family.V4, text="none", service="shop/web")
_ENDPOINT = EndpointRow("10.64.0.1:8080", 1.0, 5, 0.5, 2, 1, refusing=True)
_RESPONSES = {
    "verify": {"findings": [_FINDING], "warnings": ["a"], "not_checked": ["b"]},
    "top": {"rows": [connections(_ENDPOINT, _ENDPOINT)]},
    "status": agent_status(synced_family(ejected={"shop/web": ["10.64.0.1"]}), services=1),
}
#: A node on which one endpoint is blocked, one refuses, and the third is unrouted and ejected.
_NODE = InspectedNode(
    SAMPLE_RULES,
    connect=lambda endpoint: "refused" if "10.64.0.2" in endpoint else "no answer",
    firewall=lambda _, endpoint: DROPPED if "10.64.0.1" in endpoint else None,
    answer=answering("10.96.0.1"),
    fields={
        "findings": [missing_route(Family.V4, ["10.64.1.3"], "a route")],
        "ejected": {"10.96.0.1": ["10.64.1.3"]},
        "min_sync_period": 1.0,
    },
)
_NUMBERS = (0, -1, 2**64, 10**400, int("9" * 4300), -int("9" * 4300), 1e308, -1e308, 5e-324)
_STRINGS = (
    *("", "a" * 5000, "\x1b[2J\0\n", "%s{0}[/]", "/", ":", "²", "0001-01-01T00:00:00+23:59"),
    *("::", "[", "[::1]:", "1:1", "1.2.3.4:0", "[fd00::1]:99999", "10.64.1.3", "shop/other:http"),
    *("0", "1", "accepted", "refused", "forwarded", "lost", "untranslated", "udp", "IPv6"),
)


def walk_json(value: Any) -> Iterator[tuple[Any, Any]]:
    """Recursively yield ``(container, key or index)`` for everything nested in a JSON value."""
    keys = range(len(value)) if isinstance(value, list) else value
    for key in keys if isinstance(value, list | dict) else ():
        yield value, key
        yield from walk_json(value[key])


def replacements(old: Any, others: Sequence[Any]) -> st.SearchStrategy[Any]:
    """Return a strategy for values to replace ``old``: edge cases, or values from ``others``.

    Most replacements are null or have the same JSON type as ``old``, since the plugin's decoder
    would simply reject a different type.
    """
    if isinstance(old, bool):
        return st.just(not old)
    if isinstance(old, list):
        return st.sampled_from([[], old[1:], old[::-1], old + old[:1]])
    if isinstance(old, dict):
        return st.sampled_from([None, {}])
    values = st.sampled_from([None, *(other for other in others if type(other) is type(old))])
    if isinstance(old, str):
        return st.sampled_from(_STRINGS) | st.text(max_size=5) | values
    return st.sampled_from(_NUMBERS) | values


@st.composite
def mutated(draw: st.DrawFn, output: CommandOutput) -> CommandOutput:
    """Apply one to three random mutations to a command's JSON output, and pick an exit code.

    Each mutation replaces one randomly chosen value. If that is an object's field, the mutation may
    also replace the field of the same name in every other object.
    """
    text = output.stdout
    for _ in range(draw(st.integers(1, 3))):
        root = [json.loads(text)]
        candidates = list(walk_json(root))
        parent, key = candidates[draw(st.integers(0, len(candidates) - 1))]
        new = draw(replacements(parent[key], [each[name] for each, name in candidates]))
        is_shared = isinstance(key, str) and not isinstance(new, list) and draw(st.booleans())
        for each, name in candidates if is_shared else [(parent, key)]:
            if name == key:
                each[name] = new
        text = json.dumps(root[0]).encode()
    return CommandOutput(draw(st.integers(0, 1)), text)


def valid_response(arguments: Sequence[str]) -> CommandOutput:
    """Return a well-formed response to the ``onenth`` command with these arguments."""
    if arguments[0] == "inspect":
        return _NODE(arguments)
    return CommandOutput(0, msgspec.json.encode(_RESPONSES[arguments[0]]))


@pytest.mark.parametrize(
    "command",
    [
        "top web",
        "status",
        "verify",
        "explain web",
        "explain 30080 --connect",
        "explain web --from pod/client --connect",
    ],
)
def test_no_response_from_a_node_crashes_a_command(
    cluster: ExecCluster, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """A first run records node-1's valid response, and later runs get mutations of it.

    For speed, API server reads are cached, and pod exec is replaced with a function call. Probes
    get the same sequence numbers every time, so that the response matches both rounds of any run.
    """
    others = *web_objects(type="NodePort"), *dns_service(), pod("client", "node-1", "10.64.0.7")
    cluster.reset(healthy_nodes(2), *others)
    monkeypatch.setattr("secrets.randbits", lambda _: 0)
    monkeypatch.setattr("time.sleep", lambda _: None)
    client = ClusterClient(load_context(str(cluster.kubeconfig), ""), DEADLINE, pytest.fail)
    for name in ("nodes", "pods", "service_facts", "policies", "kubelet_dns"):
        monkeypatch.setattr(client, name, functools.cache(getattr(client, name)))
    monkeypatch.setattr(agent_runner, "ClusterClient", lambda *_: client)
    responses: list[CommandOutput] = []

    def run(_: PodExec, pod: str, argv: Sequence[str], **_limits: float) -> CommandOutput:
        if argv[1] == "identify":
            return CommandOutput(0, msgspec.json.encode(Identity("1.0.0", format_digest())))
        if pod != "onenth-node-1" or not responses:
            response = valid_response(argv[1:])
            responses.extend([response] if pod == "onenth-node-1" else [])
            return response
        return responses[-1]

    monkeypatch.setattr(PodExec, "run", run)
    kubectl_onenth(cluster, *command.split())

    @settings(max_examples=40)
    @given(mutated(responses[0]), st.sampled_from(["text", "wide", "json", "yaml"]))
    def check(response: CommandOutput, output: str) -> None:
        responses[:] = [response]

        result = kubectl_onenth(cluster, *command.split(), "-o", output)

        assert result.stdout.replace("\n", "").isprintable()
        assert result.stdout

    check()


@pytest.mark.parametrize(("command", "key"), [("top", "total"), ("status", "endpoints")])
def test_a_number_whose_sum_could_be_too_long_to_print_is_rejected(
    cluster: ExecCluster, command: str, key: str
) -> None:
    """The plugin adds up these fields, and ``str`` raises on an int of more than 4,300 digits."""
    response = re.sub(
        rf'"{key}":\d+'.encode(), f'"{key}":{"9" * 4300}'.encode(), valid_response([command]).stdout
    )
    cluster.reset([FakeNode("odd", lambda _: CommandOutput(0, response))])

    assert "odd: invalid response" in kubectl_onenth(cluster, command).stdout
