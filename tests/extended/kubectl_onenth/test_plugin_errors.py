"""Test how the kubectl plugin handles bad input, missing permissions and broken or hostile nodes.

The plugin execs ``onenth`` commands in the agent pod on each node, and doesn't trust their output.
A node without a usable response is reported as *unchecked*. Exit code 1 means that a problem (a
*finding*) was detected, and 2 that the command failed or left nodes unchecked.
"""

import builtins
import json
from typing import Any

import pytest
from msgspec.structs import replace

from agent import __version__
from agent.build import build_version
from agent.report.checks.findings import Finding, FindingKind
from kubectl_onenth.api import agent_runner, pod_exec
from kubectl_onenth.api.kubeconfig import load_context
from kubectl_onenth.reports.responses import CommandOutput
from tests.support.fakes.dumps import rules_for, sample_store, saved
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, pod
from tests.support.kubectl_onenth.inspected_node import DROPPED, InspectedNode
from tests.support.kubectl_onenth.plugin import (
    healthy_nodes,
    kubectl_onenth,
    printing,
    web_objects,
    with_firewall,
    with_rules,
)
from tests.support.objects import endpoint_slice


def error_of(cluster: ExecCluster, *argv: str) -> str:
    """Run a command that must exit with 2 and an empty stdout, and return stderr as one line."""
    result = kubectl_onenth(cluster, *argv)
    assert (result.exit_code, result.stdout) == (2, "")
    return " ".join(result.stderr.split())


def unchecked_nodes(cluster: ExecCluster, *options: str) -> dict[str, tuple[str, str]]:
    """Run ``explain svc/web``, and map each unchecked node to ``(cause, reason)``.

    The cause is a category such as ``Timeout``, and the reason is the message for the user. Asserts
    that the exit code is 2.
    """
    result = kubectl_onenth(cluster, "explain", "svc/web", "-o", "json", *options)
    assert result.exit_code == 2
    groups = json.loads(result.stdout)["unchecked"]
    return {node: (group["cause"], group["reason"]) for group in groups for node in group["nodes"]}


def node_returning(output: CommandOutput) -> FakeNode:
    """Return a fake node named ``odd`` that responds to commands with ``output``."""
    return FakeNode("odd", lambda _: output)


@pytest.mark.parametrize("resource", ["nodes", "pods", "services", "endpointslices", "exec"])
def test_missing_permission_error_names_the_resource_and_the_rbac_manifest(
    cluster: ExecCluster, resource: str
) -> None:
    cluster.forbidden = {resource}

    error = error_of(cluster, "explain", "svc/web")

    assert resource in error
    assert error.endswith("Ask an administrator for the roles in deploy/plugin-rbac.yaml.")


def test_invalid_object_is_skipped_with_a_warning(cluster: ExecCluster) -> None:
    invalid = endpoint_slice("web", namespace="shop", suffix="bad", ports=[{"port": "http"}])
    cluster.reset([FakeNode("node-1", with_rules())], *web_objects(), invalid)

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.exit_code == 0
    assert result.stderr.startswith("Warning: invalid object shop/web-bad ignored: ")


def test_a_port_out_of_range_does_not_make_a_slice_invalid(cluster: ExecCluster) -> None:
    """Port -1 can really occur: kube-apiserver accepts any number in an EndpointSlice."""
    service, its_slice = web_objects()
    its_slice["ports"] = [*its_slice["ports"], {"name": "odd", "port": -1}]
    cluster.reset([FakeNode("node-1", with_rules())], service, its_slice)

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize("command", ["explain", "top"])
def test_invalid_service_is_not_treated_as_deleted(cluster: ExecCluster, command: str) -> None:
    service, endpoint_slice = web_objects()
    service["spec"]["ports"][0]["port"] = -1
    cluster.reset([FakeNode("node-1", with_rules())], service, endpoint_slice)

    assert error_of(cluster, command, "svc/web").startswith("Error: Service shop/web is invalid: ")


def test_cluster_without_agents_is_an_error_with_a_suggested_fix(cluster: ExecCluster) -> None:
    """A pod in a tenant's namespace doesn't count as an agent, even if it has the agent's label."""
    _, impostor = healthy_nodes(1)[0].objects()
    impostor["metadata"]["namespace"] = "shop"
    cluster.reset([FakeNode("node-1", None)], impostor)

    assert error_of(cluster, "status").startswith(
        "Error: no agent in the cluster: no pod in kube-system has the label"
        " app.kubernetes.io/name=onenth. Install onenth, or select its namespace with"
    )


def test_agent_of_another_format_is_an_error_with_a_suggested_fix(cluster: ExecCluster) -> None:
    """Output from an agent of a different format is discarded, even if it would parse."""
    cluster.reset(healthy_nodes(2, version="9.9.9"))

    assert error_of(cluster, "verify").startswith(
        f"Error: cannot query the agents: agent version 9.9.9 uses another format than plugin"
        f" version {build_version()}. Install version 9.9.9 of the plugin"
    )


@pytest.mark.parametrize("command", ["status", "verify", "explain svc/web", "top --once"])
def test_an_agent_of_the_same_build_but_another_format_is_an_error(
    cluster: ExecCluster, command: str
) -> None:
    cluster.reset([FakeNode("other", printing({}), format="other")], *web_objects())

    assert "uses another format" in error_of(cluster, *command.split())


def test_agents_of_other_builds_with_the_same_format_are_checked(cluster: ExecCluster) -> None:
    other = FakeNode("other", with_rules(), version=f"{__version__}+unknown.0a1b2c3d")
    cluster.reset([*healthy_nodes(2), other], *web_objects())

    assert kubectl_onenth(cluster, "explain", "svc/web").exit_code == 0


def test_one_agent_of_another_format_keeps_the_check_from_passing(cluster: ExecCluster) -> None:
    other = FakeNode("other", with_rules(), version="9.9.9")
    cluster.reset([*healthy_nodes(2), other], *web_objects())

    assert kubectl_onenth(cluster, "explain", "svc/web").exit_code == 2


def test_agent_that_does_not_report_its_version_goes_unchecked(cluster: ExecCluster) -> None:
    cluster.reset([*healthy_nodes(1), FakeNode("odd", with_rules(), version="")], *web_objects())

    assert unchecked_nodes(cluster) == {"odd": ("Error", "cannot determine the agent's version")}


def test_version_is_queried_once_per_image(cluster: ExecCluster) -> None:
    """Four nodes run two different images, so the plugin runs ``identify`` only twice.

    Node ``new`` goes unchecked because its format differs from the plugin's.
    """
    cluster.reset(
        [*healthy_nodes(3), FakeNode("new", with_rules(), version="9.9.9")],
        *web_objects(),
    )

    assert list(unchecked_nodes(cluster)) == ["new"]
    assert [argv for _, argv in cluster.commands].count(["identify"]) == 2


@pytest.mark.parametrize("liar", [0, 1])
def test_one_node_reporting_a_wrong_format_does_not_exclude_the_others(
    cluster: ExecCluster, liar: int
) -> None:
    """The plugin normally asks only one node per container image for the agent's format.

    If that format differs from the plugin's, a second node must confirm it. Otherwise, one lying
    node would get the other nodes' output discarded.
    """
    nodes = healthy_nodes(2, image="onenth")
    nodes[liar].format = "other"
    cluster.reset(nodes, *web_objects())

    assert kubectl_onenth(cluster, "explain", "svc/web").exit_code == 0


def test_hung_command_is_reported_as_a_timeout(cluster: ExecCluster) -> None:
    """The node gets no further commands after the one that timed out."""
    cluster.reset([FakeNode("odd", with_rules(), delay=60)], *web_objects())

    assert unchecked_nodes(cluster, "--request-timeout=1s") == {
        "odd": ("Timeout", "no response within 1 s")
    }
    assert len(cluster.commands) <= 1


def test_dead_node_is_abandoned_before_the_request_timeout(cluster: ExecCluster) -> None:
    """The plugin gives up on an exec request after 8 s of silence, or 2 s if the node is NotReady.

    Two nodes hang before the WebSocket handshake, and one hangs after it. A fourth node is merely
    slow: its commands take over 8 s, but it replies to WebSocket pings, so it still gets checked.
    """
    dead = [FakeNode(step, with_rules(), fault=step) for step in ("handshake", "output")]
    not_ready = FakeNode("off", with_rules(), fault="handshake", is_node_ready=False)
    cluster.reset([*dead, not_ready, *healthy_nodes(1, delay=8.5)], *web_objects())

    assert unchecked_nodes(cluster) == {
        "handshake": ("Timeout", "the kubelet did not respond for 8 s"),
        "output": ("Timeout", "the kubelet did not respond for 8 s"),
        "off": ("Timeout", "the kubelet did not respond for 2 s, and the node is not ready"),
    }


def test_dead_node_is_tried_only_once_per_report(cluster: ExecCluster) -> None:
    """After one command to a dead node times out, the plugin skips that node's other commands.

    Each loop iteration simulates one report (a refresh of ``top``), which gives dead nodes another
    chance.
    """
    cluster.reset([FakeNode("off", with_rules(), fault="handshake", is_node_ready=False)])
    context = load_context(str(cluster.kubeconfig), "")
    agents = agent_runner.AgentRunner(
        context, "kube-system", timeout=30, progress=lambda items, _: items, warn=pytest.fail
    )

    for _ in range(2):
        commands = {node: ["status"] for node in agents.nodes()}
        assert agents.ask(commands, repr) == agents.ask(commands, repr)
        agents.forget_dead_nodes()

    assert len(cluster.commands) == 2


def test_output_without_an_exit_status_is_discarded(cluster: ExecCluster) -> None:
    """If the connection closes before the exit status arrives, the output may be truncated."""
    cluster.reset([*healthy_nodes(1), FakeNode("odd", with_rules(), fault="cut")], *web_objects())

    assert unchecked_nodes(cluster) == {
        "odd": ("Error", "exec failed: the connection was closed before the command exited")
    }


@pytest.mark.parametrize(
    ("refusal", "reason", "remedy"),
    [
        (
            (500, '{"message": "no route"}'),
            "status 500: no route",
            "must be able to reach the kubelet",
        ),
        ((401, "Unauthorized"), "status 401: Unauthorized", "must be able to reach the kubelet"),
        (
            (403, "Forbidden (user=api)"),
            "status 403: Forbidden",
            "must be able to reach the kubelet",
        ),
        ((401, '{"message": "Unauthorized"}'), "rejected your credentials", "Log in again"),
        ((404, '{"message": "not found"}'), "pod no longer exists", "Try again"),
        ((302, ""), "Redirect", ""),
    ],
)
def test_rejected_exec_suggests_a_fix_that_matches_the_cause(
    cluster: ExecCluster, refusal: tuple[int, str], reason: str, remedy: str
) -> None:
    """The fix depends on whether the API server or the kubelet rejected the exec request.

    The HTTP status can be the same, but the API server sends a JSON body and the kubelet sends
    plain text. A redirect is reported as an error rather than followed.
    """
    cluster.reset([*healthy_nodes(1), FakeNode("odd", with_rules(), refusal=refusal)])

    (group,) = json.loads(kubectl_onenth(cluster, "verify", "-o", "json").stdout)["unchecked"]

    assert (group["nodes"], [node for node, _ in cluster.commands].count("odd")) == (["odd"], 1)
    assert reason in group["reason"]
    assert remedy in group.get("remedy", "")


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        (CommandOutput(2, b"", b"Error: no nft\n"), "the command failed: no nft"),
        (CommandOutput(137, b"[]"), "the command failed: it exited with status 137"),
        (CommandOutput(1, b"", b"Traceback"), "the command failed: Traceback"),
        (CommandOutput(0, b"\xff"), "invalid response"),
        (CommandOutput(0, b"[]"), "invalid response"),
        (CommandOutput(0, b'{"rules": 1}'), "invalid response"),
        (CommandOutput(0, b'{"x": ' + b"[" * 100_000), "invalid response"),
    ],
    ids=["error", "killed", "crash", "binary", "empty", "types", "deep"],
)
def test_unusable_response_leaves_only_that_node_unchecked(
    cluster: ExecCluster, output: CommandOutput, reason: str
) -> None:
    cluster.reset([*healthy_nodes(1), node_returning(output)], *web_objects())

    assert {node: text[: len(reason)] for node, (_, text) in unchecked_nodes(cluster).items()} == {
        "odd": reason
    }


@pytest.mark.parametrize(
    "fields",
    [{}, {"fault": "frame"}, {"refusal": (500, " " * 2**21)}],
    ids=["many", "one", "error"],
)
def test_response_size_is_limited(
    cluster: ExecCluster, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any]
) -> None:
    """The limit applies to many WebSocket frames, to one huge frame, and to an HTTP error body."""
    monkeypatch.setattr(pod_exec, "MAX_OUTPUT", 2**20)
    node = FakeNode("odd", lambda _: CommandOutput(0, b" " * 2**21), **fields)
    cluster.reset([node], *web_objects())

    assert unchecked_nodes(cluster) == {"odd": ("Error", "the response is larger than 1 MiB")}


def test_node_is_not_healthy_if_verify_fails_without_findings(cluster: ExecCluster) -> None:
    """A node's ``onenth verify`` exits with 1, yet lists no findings."""
    output = CommandOutput(1, b'{"findings": []}')
    cluster.reset([FakeNode("odd", lambda _: output)])

    result = kubectl_onenth(cluster, "verify")

    assert "odd: the command failed: it exited with status 1 but reported no" in result.stdout
    assert result.exit_code == 2


def test_a_node_cannot_control_the_terminal(cluster: ExecCluster) -> None:
    """Control characters are escaped, Rich markup is printed as is, and newlines become spaces."""
    warning = "\x1b[2J\x9b\u202e[red]\nsound"
    cluster.reset([FakeNode("a", printing({"findings": [], "warnings": [warning]}))])

    output = kubectl_onenth(cluster, "verify").stdout

    assert output.endswith("Warnings\n  a: \\x1b[2J\\x9b\\u202e[red] sound\n")


def test_rule_comment_cannot_control_the_terminal(cluster: ExecCluster) -> None:
    """``explain`` quotes other programs' rules, whose comments can contain escape sequences."""
    node = FakeNode("a", with_firewall(replace(DROPPED, rule='--comment "\x1b[2J" -j DROP')))
    cluster.reset([node], *web_objects())

    assert '"\\x1b[2J"' in kubectl_onenth(cluster, "explain", "svc/web", "--connect").stdout


def test_a_node_cannot_flood_the_screen(cluster: ExecCluster) -> None:
    """Only five of the node's 50 long warnings are shown, each truncated to at most ten lines."""
    warnings = [f"{number} {'word ' * 1000}" for number in range(50)]
    cluster.reset([FakeNode("a", printing({"findings": [], "warnings": warnings}))])

    assert len(kubectl_onenth(cluster, "verify").stdout.splitlines()) <= 4 + 5 * 10


def test_a_node_cannot_flood_the_output_of_explain(cluster: ExecCluster) -> None:
    """The node reports hundreds of findings and stale endpoints, and very long texts."""
    text = "word " * 1000
    findings = [Finding(kind=FindingKind.ROUTE_MISSING, text=f"{n} {text}") for n in range(200)]
    rules = saved(rules_for(sample_store(endpoints=[f"10.64.9.{n}" for n in range(1, 200)])))
    fate = replace(DROPPED, text=text, rule=text)
    hostile = InspectedNode(rules, firewall=lambda *_: fate, fields={"findings": findings})
    cluster.reset([FakeNode("a", hostile)], *web_objects())

    result = kubectl_onenth(cluster, "explain", "svc/web", "--connect")

    assert (result.exit_code, len(result.stdout) < 10_000) == (1, True)


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("status --node node-3", "there is no node node-3."),
        ("status -l zone=z", "there is no node with the labels zone=z."),
        ("explain web --from pod/absent", "there is no pod absent in the namespace shop."),
        (
            "explain web --from pod/pending",
            "pod shop/pending has no IP because it is Pending",
        ),
        ("explain web --from pod/v6", "pod v6 has no address in the IP family of shop/web"),
        ("explain web --from pod/v6 --node node-1", "--from pod/NAME selects the nodes itself"),
        ("explain web --from client", "'client' is not pod/NAME, node, outside or an address"),
        ("explain WEB", "'WEB' is not a Service"),
        ("top svc/absent", "Service shop/absent not found. Specify its namespace with -n."),
        ("top 10.96.0.1", "specify one Service such as svc/web"),
    ],
)
def test_invalid_argument_is_reported_before_any_node_is_queried(
    cluster: ExecCluster, command: str, error: str
) -> None:
    pods = (pod("pending", ""), pod("v6", "node-1", "fd00::7"))
    cluster.reset(healthy_nodes(2), *web_objects(), *pods)

    assert error in error_of(cluster, *command.split())
    assert cluster.commands == []


def test_ctrl_c_while_importing_the_api_client_exits_with_130(
    cluster: ExecCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The import takes about a second, so a user may well interrupt it.

    By default, Click would then exit with 1, which would wrongly signal a finding.
    """

    real_import = builtins.__import__

    def interrupted_import(name: str, *arguments: Any, **options: Any) -> object:
        if name == "kubectl_onenth.api.agent_runner":
            raise KeyboardInterrupt
        return real_import(name, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(builtins, "__import__", interrupted_import)
        result = kubectl_onenth(cluster, "verify")

    assert result.exit_code == 130


@pytest.mark.parametrize("output", ["json", "yaml"])
def test_right_to_left_override_is_escaped_in_json_and_yaml(
    cluster: ExecCluster, output: str
) -> None:
    """A node could send U+202E to reverse the text that the terminal displays.

    YAML allows this character unescaped, but the plugin's output must escape it anyway.
    """
    cluster.reset([FakeNode("a", printing({"findings": [], "warnings": ["a\u202eb"]}))])

    assert "a\\u202eb" in kubectl_onenth(cluster, "verify", "-o", output).stdout.lower()
