"""The base class and helpers for the kubectl plugin's reports.

Every report starts with a one-line summary, the *verdict*, and ends with any nodes that couldn't be
checked.
"""

import enum
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.first_line import Rank, Statement
from agent.text import group_by, truncate, unique
from kubectl_onenth.objects.nodes import NodeSample
from kubectl_onenth.reports.lines import Line, advice, node_list, paragraph, section
from kubectl_onenth.reports.responses import NoResponse, NoResponseCause


class OverallResult(enum.Enum):
    """The combined result for all nodes. The values are a stable part of the JSON output."""

    OK = "ok"
    #: Problems were found, whether or not every node could be checked.
    FAULTY = "faulty"
    #: No problems were found, but some nodes couldn't be checked.
    INCOMPLETE = "incomplete"


_STYLES = {
    OverallResult.OK: "green",
    OverallResult.FAULTY: "red",
    OverallResult.INCOMPLETE: "yellow",
}


#: How the first line introduces nodes without a response, where the cause is known.
_UNCHECKED = {
    NoResponseCause.NO_AGENT: (Rank.UNKNOWN, "there is no agent on"),
    NoResponseCause.NOT_RUNNING: (Rank.UNKNOWN, "the agent is not running on"),
    NoResponseCause.TIMEOUT: (Rank.UNKNOWN, "no response from"),
    NoResponseCause.KUBE_PROXY: (Rank.NOTE, "kube-proxy serves"),
}


class UncheckedNodes(msgspec.Struct, frozen=True):
    """A group of nodes that couldn't be checked for the same reason, with a suggested fix."""

    nodes: list[str]
    cause: NoResponseCause
    reason: str
    remedy: str


class NodeNote(msgspec.Struct, frozen=True):
    """A message that is printed once for all the nodes that reported it."""

    nodes: list[str]
    text: str


class _Sampled(msgspec.Struct, frozen=True, kw_only=True):
    """Makes ``sample`` keyword-only, so that reports can add required fields after it."""

    sample: NodeSample | None = None


class ClusterReport(_Sampled, frozen=True):
    """The base class for reports on the selected nodes. ``-o json`` prints the fields."""

    verdict: str
    result: OverallResult
    unchecked: list[UncheckedNodes]

    @property
    def is_complete(self) -> bool:
        """Whether all nodes were checked that had to be, whatever was found."""
        causes = {group.cause for group in self.unchecked} - {NoResponseCause.KUBE_PROXY}
        return self.result is not OverallResult.INCOMPLETE and not causes

    def lines(self, *, wide: bool) -> Iterator[Line]:
        """Yield the report as text. The first line is the verdict."""
        yield Line(self.verdict, f"bold {_STYLES[self.result]}")
        yield from self.details(wide=wide)
        if self.sample:
            yield from advice("To ask the other nodes, use --node, -l or --all-nodes.")
        items = [
            paragraph(f"{node_list(group.nodes, wide=wide)}: {group.reason}", 2, "yellow")
            + advice(group.remedy, 6)
            for group in self.unchecked
        ]
        yield from section("Not checked", items, wide=wide)

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the command-specific lines between the verdict and the "Not checked" section."""
        raise NotImplementedError


def sample_suffix(sample: NodeSample | None) -> str:
    """Return the words that end the first line if only a sample of the nodes was asked."""
    return f"(a sample of {len(sample.nodes)} of {sample.total:,} nodes)" if sample else ""


def group_nodes[K: Hashable](pairs: Iterable[tuple[str, K]]) -> dict[K, list[str]]:
    """Given ``(node, value)`` pairs, map each value to its nodes, most common value first."""
    groups: dict[K, dict[str, None]] = {}
    for node, value in pairs:
        groups.setdefault(value, {})[node] = None
    by_size = sorted(groups.items(), key=lambda item: -len(item[1]))
    return {value: list(nodes) for value, nodes in by_size}


def unchecked_nodes(responses: Iterable[tuple[str, object]]) -> list[UncheckedNodes]:
    """Pick the ``NoResponse`` entries from ``(node, response)`` pairs and group them by reason."""
    missing = ((node, response) for node, response in responses if isinstance(response, NoResponse))
    return [
        UncheckedNodes(nodes=nodes, cause=why.cause, reason=why.reason, remedy=why.remedy)
        for why, nodes in group_nodes(missing).items()
    ]


def group_notes(texts: Mapping[str, Iterable[str]]) -> list[NodeNote]:
    """Turn the messages of each node into one note per distinct, non-empty message."""
    pairs = ((node, truncate(text)) for node in texts for text in texts[node] if text)
    return [NodeNote(nodes, text) for text, nodes in group_nodes(pairs).items()]


def note_lines(title: str, items: Sequence[NodeNote], *, wide: bool) -> Iterator[Line]:
    """Yield a titled section of ``NODES: MESSAGE`` entries, or nothing if there are no items."""
    texts = (f"{node_list(item.nodes, wide=wide)}: {item.text}" for item in items)
    return section(title, [paragraph(text, 2) for text in texts], wide=wide)


def unchecked_statements(unchecked: Sequence[UncheckedNodes]) -> list[Statement]:
    """Return what the first line says about the nodes that couldn't be checked."""
    statements = []
    for cause, groups in group_by(unchecked, lambda group: group.cause).items():
        nodes = unique(node for group in groups for node in group.nodes)
        rank, text = _UNCHECKED.get(cause, (Rank.UNKNOWN, "could not check"))
        detail = groups[0].reason if cause not in _UNCHECKED and len(groups) == 1 else ""
        statements.append(Statement(rank, text, nodes, noun="node", detail=detail))
    return statements


def overall_result(
    responses: Iterable[tuple[str, object]], *, has_faults: bool, needs_all_nodes: bool = True
) -> OverallResult:
    """Combine ``(node, response)`` pairs into a result, which isn't OK if a response is missing.

    Without ``needs_all_nodes``, it can be OK if those nodes all run kube-proxy, and others have
    responded.
    """
    if has_faults:
        return OverallResult.FAULTY
    responses = list(responses)
    unchecked = unchecked_nodes(responses)
    missing = {node for group in unchecked for node in group.nodes}
    if not needs_all_nodes and any(node not in missing for node, _ in responses):
        unchecked = [group for group in unchecked if group.cause is not NoResponseCause.KUBE_PROXY]
    return OverallResult.INCOMPLETE if unchecked else OverallResult.OK
