"""Word what a matrix without a proven failure shows, for the plugin and the node's ``explain``."""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from agent.diagnostics.probe.judge import Cell, Verdict, suspected_outages
from agent.diagnostics.probe.model import TAKEN, Outcome, Source
from agent.diagnostics.target import Destination, DestinationKind
from agent.text import fitting_list, group_by, unique


class Inconclusive(NamedTuple):
    """Unknown cells that ended in the same way.

    Attributes:
        text: What happened to the probes, as a phrase for the first line. It leaves out the doubt.
        brief: A shorter phrase, if there is one.
        is_suspect: Whether they suggest an outage.
    """

    text: str
    brief: str
    cells: list[Cell]
    is_suspect: bool


def inconclusive(
    cells: Iterable[Cell], describe: Callable[[Source], str], host_of: Callable[[Cell], str]
) -> list[Inconclusive]:
    """Group the unknown cells, with the most worrying first.

    ``describe`` returns a client's name, and ``host_of`` where a cell's endpoint is.
    """
    cells = [cell for cell in cells if not cell.is_obsolete]
    suspects = set(suspected_outages(cells))
    unknown = [cell for cell in cells if cell.verdict is Verdict.UNKNOWN]
    unknown.sort(key=lambda c: (c not in suspects, not c.fate.has_cause, not c.fate.has_failed))

    groups = []
    for same in group_by(unknown, lambda cell: (cell.fate.text, cell.doubt)).values():
        first = same[0]
        fate, is_suspect = first.fate, first in suspects
        subject, places = _subject(same, describe), fitting_list(unique(c.place for c in same))
        brief = ""
        if fate.outcome is Outcome.TOO_LARGE and is_suspect:
            hosts = fitting_list(unique(map(host_of, same)))
            text = f"{fate.text} on the way to {hosts}; check the MTU"
        elif fate == TAKEN:
            text = f"{subject} on {places} are {fate.text}"
        elif fate.is_policy:
            text = "the result depends on the client: a network policy denies some probes"
        else:
            verb = "fail" if is_suspect and fate.has_failed else "are inconclusive"
            what = fate.text if fate.has_failed or fate.outcome is Outcome.UNSEEN else first.doubt
            text, brief = f"{subject} {verb} on {places}: {what}", f"{subject} {verb}: {what}"
        groups.append(Inconclusive(text, brief, same, is_suspect))
    return groups


def _subject(cells: Sequence[Cell], describe: Callable[[Source], str]) -> str:
    if all(cell.path.destination.kind is DestinationKind.HEALTH_CHECK for cell in cells):
        return "health checks"
    client, *others = unique(describe(cell.path.source) for cell in cells)
    return "some probes" if others else f"probes from {client}"


def tally(cells: Sequence[Cell]) -> str:
    """Return "11 of 13 paths pass", or "" if every cell passed."""
    verdicts = [cell.verdict for cell in cells if not cell.is_obsolete]
    passed = verdicts.count(Verdict.PASS)
    return f"{passed:,} of {len(verdicts):,} paths pass" if passed < len(verdicts) else ""


def success(destinations: Iterable[Destination]) -> str:
    """Return what it shows if every path to these addresses passed."""
    protocols = {d.protocol for d in destinations if d.kind is not DestinationKind.HEALTH_CHECK}
    if "udp" not in protocols:
        return "connections pass"
    return "connections pass and datagrams arrive" if "tcp" in protocols else "datagrams arrive"
