"""The commands of ``kubectl onenth``: arguments, help and exit codes."""

import re
import sys
import time
from typing import NoReturn

import click

from agent.addresses import parse_ip
from agent.cli.common import EXIT_CANNOT_INSPECT, EXIT_FINDINGS, EXIT_OK, Seconds, version_option
from agent.cli.main import KubectlGroup
from agent.diagnostics.probe.model import MAX_CONNECTIONS
from agent.diagnostics.target import PROTOCOLS, ExplainTarget, TargetError, parse_target
from agent.proxy.cluster.objects import Key
from kubectl_onenth import node_commands
from kubectl_onenth.completions import SENDERS, complete_senders, complete_services
from kubectl_onenth.explain.facts import ExplainRequest
from kubectl_onenth.explain.pipeline import explain_target
from kubectl_onenth.options import (
    Invocation,
    all_namespaces_option,
    all_nodes_option,
    cluster_options,
)
from kubectl_onenth.reports.cluster_report import ClusterReport, OverallResult
from kubectl_onenth.reports.pod_names import PodNames

#: ``top`` lists the nodes again after this long, plus some time for each, as the list costs more.
#: The pods that it has listed to name clients are kept for just as long.
_NODE_LIST_SECONDS = 15.0
_SECONDS_PER_NODE = 0.1
_POD = re.compile(r"(?:po|pods?)/(?:(?P<namespace>[a-z0-9-]+)/)?(?P<name>[a-z0-9][a-z0-9.-]*)")


@click.group(
    cls=KubectlGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 80},
)
@version_option("kubectl onenth")
def plugin() -> None:
    """Debug Services on all nodes at once.

    The commands run in onenth's agent pods, using your credentials.

    \b
    If a Service is unreachable or fails intermittently:
      kubectl onenth explain svc/web --connect  # what is the cause?
      kubectl onenth top svc/web                # which endpoint is failing?

    Exit codes: 0 success, 1 a problem was found, 2 invalid usage, a node did not respond, or probes
    suggest an outage without proving it.
    """


@plugin.command
@click.argument("target", shell_complete=complete_services)
@click.option(
    "--from",
    "client",
    metavar="CLIENT",
    default="",
    shell_complete=complete_senders,
    help="pod/NAME, node, outside or an IP address. Default: the nodes, or outside for node ports"
    " and external addresses. For a pod, its DNS is checked too.",
)
@click.option(
    "--proto",
    type=click.Choice(PROTOCOLS),
    help="Check only this protocol.",
)
@click.option(
    "--connect",
    is_flag=True,
    help="Send probes to each address, and name the rule that stops them. Without --from, they are"
    f" sent as the nodes and as a few pods. Up to {MAX_CONNECTIONS} endpoints are tested.",
)
@all_nodes_option
@cluster_options
def explain(
    invocation: Invocation,
    *,
    target: str,
    client: str,
    proto: str | None,
    connect: bool,
    all_nodes: bool,
) -> None:
    """Find out why connections to a Service fail.

    TARGET is a Service (svc/web, shop/web, web.shop.svc), an IP address or a node port number.
    Without :PORT, all ports are checked. The command checks the Service and its pods, and compares
    each node's rules with them. With --connect, it also sends real packets. If there is a problem,
    the first line of output gives the cause.

    \b
    Example: kubectl onenth explain svc/web -n shop --connect
    Example: kubectl onenth explain svc/web --from pod/client --connect
    """
    parsed = _parse_target(target, invocation.namespace, proto or "")
    pod = _POD.fullmatch(client)
    has_node_filter = bool(invocation.node_names or invocation.selector)
    if pod and has_node_filter:
        raise click.UsageError("--from pod/NAME selects the nodes itself; omit --node and -l")
    if not (pod or client in {"", *SENDERS} or parse_ip(client)):
        problem = f"{client!r} is not pod/NAME, node, outside or an address"
        raise click.BadParameter(problem, param_hint="--from")

    source = Key(pod["namespace"] or invocation.namespace, pod["name"]) if pod else client
    names, selector = invocation.node_names, invocation.selector
    request = ExplainRequest(parsed, source, names, selector, connect, all_nodes or bool(names))
    report = explain_target(invocation.agent_runner, request)
    _finish(invocation, report, fail_on_problems=True)


@plugin.command
@all_namespaces_option
@click.option(
    "--connect", is_flag=True, help="Also probe a few Services and node ports, to test firewalls."
)
@cluster_options
def verify(invocation: Invocation, *, all_namespaces: bool, connect: bool) -> None:
    """Have all agents audit their rules, and list each finding once.

    The agents repair any rules that other programs have changed. Findings that affect all
    Services on a node are shown regardless of the namespace.

    \b
    Example: kubectl onenth verify -A --connect
    """
    namespace = "" if all_namespaces else invocation.namespace
    nodes = invocation.nodes()
    invocation.agent_runner.client.require_namespace(namespace)
    report = node_commands.verify_nodes(invocation.agent_runner, nodes, namespace, connect=connect)
    _finish(invocation, report, fail_on_problems=True)


@plugin.command
@cluster_options
def status(invocation: Invocation) -> None:
    """Show the state of the agent on each node.

    The exit status is 0 if all agents respond, regardless of what they report.

    \b
    Example: kubectl onenth status -l topology.kubernetes.io/zone=a
    """
    report = node_commands.status_of_nodes(invocation.agent_runner, invocation.nodes())
    _finish(invocation, report, fail_on_problems=False)


@plugin.command
@click.argument("service", required=False, shell_complete=complete_services)
@click.option(
    "--interval",
    type=Seconds(0.1),
    default="2s",
    show_default=True,
    help="How long each node counts new connections.",
)
@click.option("--once", is_flag=True, help="Print one interval and exit (default when piped).")
@all_namespaces_option
@all_nodes_option
@cluster_options
def top(
    invocation: Invocation,
    *,
    service: str | None,
    interval: float,
    once: bool,
    all_namespaces: bool,
    all_nodes: bool,
) -> None:
    """Show connections per endpoint, summed over all nodes.

    Endpoints that refuse connections, are unresponsive or have been ejected are flagged. Without
    SERVICE, all Services in the namespace are shown. In a terminal, the display refreshes until you
    press Ctrl-C. The exit status is 0 if all nodes respond.

    \b
    Example: kubectl onenth top svc/web -n shop
    """
    name = "" if all_namespaces else invocation.namespace
    if service:
        target = _parse_target(service, invocation.namespace)
        if all_namespaces or not target.service:
            problem = "specify one Service such as svc/web or svc/web:PORT-NAME, or -A for all"
            raise click.BadParameter(problem, param_hint="SERVICE")
        name = target.text
    else:
        invocation.agent_runner.client.require_namespace(name)

    runner, nodes, read_at = invocation.agent_runner, invocation.nodes(), time.monotonic()
    clients = PodNames(runner.client.pods)
    may_sample = not (all_nodes or invocation.node_names)

    def measure() -> ClusterReport:
        nonlocal nodes, read_at, clients
        if time.monotonic() - read_at > _NODE_LIST_SECONDS + len(nodes) * _SECONDS_PER_NODE:
            nodes, read_at = invocation.nodes(), time.monotonic()
            clients = PodNames(runner.client.pods)
        runner.forget_dead_nodes()
        return node_commands.count_connections(
            runner, nodes, name, interval, clients=clients, may_sample=may_sample
        )

    if invocation.terminal.can_refresh and not once:
        invocation.terminal.refresh(measure, interval)
    else:
        _finish(invocation, measure(), fail_on_problems=False)


def _parse_target(text: str, namespace: str, protocol: str = "") -> ExplainTarget:
    try:
        return parse_target(text, protocol, namespace)
    except TargetError as error:
        raise click.UsageError(str(error)) from error


def _finish(invocation: Invocation, report: ClusterReport, *, fail_on_problems: bool) -> NoReturn:
    """Print a report and exit, using the same exit codes as the ``onenth`` CLI.

    The code is 1 if the report found a problem and ``fail_on_problems`` is set. Otherwise, it is 2
    if any node couldn't be checked or the result is incomplete, and 0 if not.
    """
    invocation.terminal.show(report)
    if fail_on_problems and report.result is OverallResult.FAULTY:
        sys.exit(EXIT_FINDINGS)
    sys.exit(EXIT_OK if report.is_complete else EXIT_CANNOT_INSPECT)
