"""The kubectl-style options, cluster setup and error handling shared by the plugin's commands."""

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from agent.cli.common import EXIT_CANNOT_INSPECT, Failure, Seconds
from agent.errors import InspectionError
from agent.text import printable, wrap_paragraph
from kubectl_onenth.completions import complete_nodes
from kubectl_onenth.objects.nodes import MAX_NODES, ClusterNode, nodes_to_check
from kubectl_onenth.terminal import TEXT_FORMATS, Terminal

if TYPE_CHECKING:
    from kubectl_onenth.api.agent_runner import AgentRunner

#: ``--request-timeout 0`` means "no timeout", which is approximated by one day.
_ONE_DAY_SECONDS = 86_400.0
_EXIT_INTERRUPTED = 130  # 128 + SIGINT, as in shells

all_namespaces_option = click.option(
    "-A", "--all-namespaces", is_flag=True, help="Include Services in all namespaces."
)
all_nodes_option = click.option(
    "--all-nodes", is_flag=True, help=f"Ask every node, instead of a sample of {MAX_NODES}."
)
_OPTIONS = (
    click.option(
        "-n", "--namespace", default="", help="Namespace. Defaults to the context's namespace."
    ),
    click.option(
        "--node",
        "node_names",
        multiple=True,
        metavar="NAME",
        shell_complete=complete_nodes,
        help="Check only this node. Can be repeated.",
    ),
    click.option(
        "-l", "--selector", default="", help="Check only nodes matching this label selector."
    ),
    click.option(
        "-o",
        "--output",
        type=click.Choice([*TEXT_FORMATS, "json", "yaml"]),
        default="text",
        help="Output format. 'wide' shows full lists and more detail.",
    ),
    click.option(
        "--request-timeout",
        type=Seconds(0),
        default="30s",
        show_default=True,
        help="How long to wait for each node and for the API server. 0 means no timeout.",
    ),
    click.option(
        "--kubeconfig",
        type=click.Path(),
        default="",
        help="Path to the kubeconfig file. Defaults to $KUBECONFIG or ~/.kube/config.",
    ),
    click.option("--context", default="", help="Name of the kubeconfig context to use."),
    click.option(
        "--agent-namespace",
        default="kube-system",
        show_default=True,
        help="Namespace that the agent pods run in.",
    ),
)


class Invocation(NamedTuple):
    """What a command needs in order to run, built from the shared options.

    Attributes:
        namespace: The value of ``-n``, defaulting to the kubeconfig context's namespace.
        selector: The label selector for nodes (``-l``).
    """

    agent_runner: AgentRunner
    terminal: Terminal
    namespace: str
    node_names: tuple[str, ...]
    selector: str

    def nodes(self) -> list[ClusterNode]:
        """Fetch the nodes to check, as filtered by ``--node`` and ``-l``.

        Raises:
            InspectionError: An API request failed, or the agent pods or nodes weren't found.
        """
        return nodes_to_check(
            self.agent_runner.nodes(self.node_names, self.selector), self.node_names
        )


def cluster_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the shared options to a command, which gets an ``Invocation`` as its first argument."""

    @functools.wraps(command)
    def run(
        *,
        namespace: str,
        node_names: tuple[str, ...],
        selector: str,
        output: str,
        request_timeout: float,
        kubeconfig: str,
        context: str,
        agent_namespace: str,
        **command_options: Any,
    ) -> None:
        terminal = Terminal(output)
        timeout = request_timeout or _ONE_DAY_SECONDS
        try:
            # Import lazily: the Kubernetes client takes a second to load, which would slow --help.
            from kubectl_onenth.api.agent_runner import AgentRunner
            from kubectl_onenth.api.kubeconfig import load_context

            selected = load_context(kubeconfig, context)
            agent_runner = AgentRunner(
                selected,
                agent_namespace,
                timeout=timeout,
                progress=terminal.progress,
                warn=terminal.warn,
            )
            namespace = namespace or selected.namespace
            command(
                Invocation(agent_runner, terminal, namespace, node_names, selector),
                **command_options,
            )
        except InspectionError as error:
            lines = wrap_paragraph(printable(str(error)), len("Error: "), 2)
            raise Failure("\n".join(lines).lstrip(), EXIT_CANNOT_INSPECT) from error
        except KeyboardInterrupt as error:
            raise Failure("interrupted", _EXIT_INTERRUPTED) from error

    for option in reversed(_OPTIONS):
        run = option(run)
    return run
