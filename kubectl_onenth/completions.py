"""Shell completion for the kubectl plugin.

kubectl runs ``kubectl_complete-onenth`` with the arguments typed so far. It expects one candidate
per line, followed by a Cobra completion directive:
https://github.com/kubernetes/sample-cli-plugin#shell-completion
"""

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import click
from click.shell_completion import ShellComplete

from agent.errors import InspectionError
from agent.proxy.cluster.objects import Service
from agent.text import printable
from kubectl_onenth.objects.nodes import NodeObject
from kubectl_onenth.objects.pod_object import PodObject

if TYPE_CHECKING:
    from kubectl_onenth.api.cluster_client import ClusterClient

#: Cobra directives that tell the shell whether to fall back to completing file names.
_WITH_FILES = ":0"
_WITHOUT_FILES = ":4"
#: API request timeout. It is short because the user's shell is blocked in the meantime.
_TIMEOUT_SECONDS = 5.0
#: The ``--from`` values that name a kind of client, rather than a specific pod or IP.
SENDERS = ("node", "outside")


def completion_lines(command: click.Command, words: Sequence[str]) -> list[str]:
    """Return the lines to print for kubectl. The last of ``words`` is the one being completed."""
    *complete, incomplete = words or [""]
    items = ShellComplete(command, {}, "kubectl-onenth", "").get_completions(complete, incomplete)
    if any(item.type == "file" for item in items):
        return [_WITH_FILES]
    lines = (f"{printable(item.value)}\t{item.help or ''}".rstrip() for item in items)
    return [*lines, _WITHOUT_FILES]


def complete_nodes(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Return the node names that start with ``incomplete``."""
    return _matching(_list_names(ctx, lambda client, _: client.nodes()), incomplete)


def complete_services(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Complete a Service in the form being typed: ``web``, ``svc/web`` or ``NAMESPACE/web``.

    Falls back to the ``svc/web`` form if nothing has been typed yet or nothing matches.
    """
    kind, slash, _name = incomplete.rpartition("/")
    typed_namespace = "" if kind in {"svc", "service", "services"} else kind
    names = _list_names(
        ctx, lambda client, namespace: client.services(typed_namespace or namespace)
    )
    as_typed = _matching((f"{kind}{slash}{name}" for name in names), incomplete)
    if incomplete and as_typed:
        return as_typed
    return _matching((f"svc/{name}" for name in names), incomplete)


def complete_senders(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Complete ``--from``. Pods are only listed once the user has typed ``pod``."""
    if not incomplete.startswith("pod"):
        return _matching(SENDERS, incomplete)
    pods = _list_names(ctx, lambda client, namespace: client.pods(namespace))
    return _matching([*SENDERS, *(f"pod/{name}" for name in pods)], incomplete)


def _matching(candidates: Iterable[str], incomplete: str) -> list[str]:
    return [candidate for candidate in candidates if candidate.startswith(incomplete)]


def _list_names(
    ctx: click.Context,
    request: Callable[[ClusterClient, str], Sequence[NodeObject | PodObject | Service]],
) -> list[str]:
    """Return the names of the objects from ``request(client, namespace)``, or [] on failure.

    Honors any ``--kubeconfig``, ``--context`` and ``--namespace`` typed so far.
    """
    # Imported lazily: the Kubernetes client takes a second to load, and completing an option name
    # doesn't need it.
    from kubectl_onenth.api.cluster_client import ClusterClient
    from kubectl_onenth.api.kubeconfig import load_context

    given = {name: value for name, value in ctx.params.items() if isinstance(value, str)}
    try:
        kubeconfig, name = given.get("kubeconfig", ""), given.get("context", "")
        context = load_context(kubeconfig, name, can_prompt=False)
        namespace = given.get("namespace") or context.namespace
        # Discard warnings, which would garble the command line that the user is typing.
        client = ClusterClient(context, _TIMEOUT_SECONDS, warn=lambda _: None)
        return [obj.metadata.name for obj in request(client, namespace)]
    except InspectionError:
        return []
