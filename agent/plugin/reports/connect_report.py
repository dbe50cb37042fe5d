"""Compare the connections of an endpoint's own node with those of other nodes.

The agents connect from the addresses of their nodes. A network policy always allows a pod's own
node, and can treat other nodes unlike pods. So only a failure on the own node is certain.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from agent.inspect.connections import ConnectResult
from agent.plugin.reports.cluster_report import group_nodes
from agent.plugin.reports.conclusion import Conclusion
from agent.plugin.reports.connect_plan import Attempt
from agent.plugin.reports.lines import MAX_NAMES, Line, paragraph, some_names
from agent.text import counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_LISTEN = "The server must listen on targetPort at all addresses, not only at 127.0.0.1."
_REJECTED = (
    "A rule rejects these nodes, such as one of a network policy. It can allow pods nevertheless:"
    " check a client with --from pod/NAME, without --connect."
)
_LOST = (
    "Check the pod network between these nodes: its routes, and firewalls for its tunnel (VXLAN:"
    " UDP port 8472 or 4789). A network policy can also drop nodes but allow pods."
)


class ConnectReport(msgspec.Struct, frozen=True):
    """The real connections. They are a sample of so many ``nodes`` and TCP ``endpoints``."""

    attempts: list[Attempt]
    nodes: int
    endpoints: int

    def lines(self, *, wide: bool) -> Iterator[Line]:
        """Yield the number of each result; with ``wide``, also each connection."""
        if not self.attempts:
            reason = (
                "no node has tried an endpoint"
                if self.endpoints
                else "no TCP port in the rules has a ready endpoint"
            )
            yield Line(f"No connection was opened: {reason}")
            return
        nodes = _sample(len({each.node for each in self.attempts}), self.nodes, "node")
        tried = len({each.connection.endpoint for each in self.attempts})
        title = f"Connections from {nodes} to {_sample(tried, self.endpoints, 'endpoint')}"
        results = Counter(each.connection.result.value for each in self.attempts)
        yield Line(title, "bold")
        yield Line("  " + ", ".join(f"{result}: {count}" for result, count in results.items()))
        for each in self.attempts if wide else ():
            yield from paragraph(f"{each.node} to {each.label}: {each.connection.result.value}", 2)


def _sample(count: int, total: int, noun: str) -> str:
    return f"{count} of {counted(total, noun)}" if count < total else counted(count, noun)


def conclude(attempts: Sequence[Attempt]) -> Iterator[Conclusion]:
    """Yield what the failed connections show."""
    at_home = {each.label: each for each in attempts if each.node == each.own_node}
    failed_at_home = [each for each in at_home.values() if not each.is_accepted]
    if closed := [each for each in failed_at_home if each.connection.shows_no_listener]:
        yield Conclusion(f"nothing listens at {_endpoints(closed)}", (*_names(closed), _LISTEN))
    if silent := [each for each in failed_at_home if each not in closed]:
        place = "its own node" if len(silent) == 1 else "their own nodes"
        text = f"connections to {_endpoints(silent)} fail even on {place}"
        is_certain = not all(each.connection.rule for each in silent)
        yield Conclusion(text, _failures(silent), is_certain)
    failed = [each for each in attempts if not each.is_accepted]
    compared = [each for each in failed if each.label in at_home]
    if cut_off := [each for each in compared if at_home[each.label].is_accepted]:
        yield _only_own_node(cut_off)
    if others := [each for each in failed if each not in compared]:
        notes = (*_failures(others), "No agent on the endpoint's node could try it as well.")
        yield Conclusion(f"nodes cannot connect to {_endpoints(others)}", notes, is_certain=False)


def _only_own_node(failed: Sequence[Attempt]) -> Conclusion:
    """Return the conclusion for endpoints that accept their own nodes."""
    notes = [*_failures(failed)]
    nodes = list(dict.fromkeys(each.node for each in failed))
    in_both_roles = {each.own_node for each in failed}.intersection(nodes)
    common = in_both_roles.intersection(*({each.node, each.own_node} for each in failed))
    if len(common) == 1:
        notes.append(f"Each failed connection begins or ends on {common.pop()}.")
    refusals = {each.connection.result is ConnectResult.REFUSED for each in failed}
    notes += (_REJECTED if is_refused else _LOST for is_refused in sorted(refusals))
    who = "pods answer their own nodes"
    if len({each.label for each in failed}) == 1:
        pod = f"pod {failed[0].pod}" if failed[0].pod else failed[0].label
        who = f"{pod} answers its own node"
    text = f"{who}, but not {'some other nodes' if in_both_roles else some_names(nodes)}"
    return Conclusion(text, tuple(notes), is_certain=False)


def _endpoints(attempts: Sequence[Attempt]) -> str:
    labels = {each.label for each in attempts}
    return labels.pop() if len(labels) == 1 else counted(len(labels), "endpoint")


def _names(attempts: Sequence[Attempt]) -> list[str]:
    """Return a note with the endpoints, unless ``_endpoints`` names the only one."""
    return [some_names([each.label for each in attempts])] if len(attempts) > 1 else []


def _failures(failed: Iterable[Attempt]) -> tuple[str, ...]:
    """Return notes such as "from a, b to ENDPOINT on c: no answer", the first few of them."""

    def outcome(attempt: Attempt) -> str:
        rule = attempt.connection.rule
        cause = f"; {rule} of the connecting node can be the cause" if rule else ""
        place = f" on {attempt.own_node}" if attempt.own_node else ""
        return f"{place}: {attempt.connection.result.value}{cause}"

    nodes = group_nodes((each.node, (each.label, outcome(each))) for each in failed)
    groups = group_nodes((label, (tuple(names), text)) for (label, text), names in nodes.items())
    notes = [
        f"from {some_names(names)} to {some_names(labels)}{text}"
        for (names, text), labels in groups.items()
    ]
    if len(notes) > MAX_NAMES + 1:
        return (*notes[:MAX_NAMES], f"... and {len(notes) - MAX_NAMES} more (-o wide shows all)")
    return tuple(notes)
