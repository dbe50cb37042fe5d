"""Build the Kubernetes Events about Services.

Whoever can read a Service's namespace can read these Events, so they must not mention other
namespaces. That rules out errors from iptables-restore and nft, which can quote any rule.
"""

import datetime as dt
import itertools
import re
from collections.abc import Callable, Collection, Iterable, Sequence

import msgspec

from agent.proxy.cluster.event_recorder import NodeEvent
from agent.proxy.cluster.objects import Key
from agent.proxy.state.services import ADDRESS_CONFLICT, HOST_PORT_COVERED, Problem
from agent.proxy.state.store import ServiceRecord, Store
from agent.text import group_by

_TOO_LARGE = "ServiceTooLarge"
_SYNC = "Sync"
#: Nodes can't compare notes, so outages that start in the same period of this length share an
#: Event. One node's outages start further apart, since each lasts 30 s and ends in a quiet minute.
_OUTAGE_PERIOD_SECONDS = 90
_IP = re.compile(r"[0-9]+(\.[0-9]+){3}|[0-9a-f]*(:[0-9a-f]*){2,7}")


class ServiceEvents:
    """Posts an Event when a Service has a new problem, or is recreated with the same one."""

    def __init__(self, store: Store, create_event: Callable[[NodeEvent], None]) -> None:
        self._store = store
        self._create_event = create_event
        #: The Events about each Service's current problems.
        self._invalid: dict[Key, set[NodeEvent]] = {}
        self._oversized: dict[Key, NodeEvent] = {}

    def set_problems(self, key: Key, problems: Sequence[Problem]) -> None:
        """Replace a Service's problems, and post one Event for each reason that has changed."""
        known = self._invalid.pop(key, set())
        for reason, group in group_by(problems, lambda problem: problem.event).items():
            if reason:
                event = self._problem_event(self._record(key), reason, group)
                self._invalid.setdefault(key, set()).add(event)
                if event not in known:
                    self._create_event(event)
        self._check_recreated([key])

    def keep_problems(self, invalid: Collection[Key | None]) -> None:
        """After a list, forget the problems of all Services other than those in ``invalid``."""
        self._invalid = {key: events for key, events in self._invalid.items() if key in invalid}
        self._check_recreated(self._oversized)

    def set_oversized(self, notes: dict[Key, str]) -> None:
        """Replace the Services that exceed a size limit, and post an Event for each change."""
        known, self._oversized = self._oversized, {}
        for key, note in sorted(notes.items()):
            event = _event(self._record(key), _TOO_LARGE, "ReadService", note, problem=note)
            self._oversized[key] = event
            if event != known.get(key):
                self._create_event(event)

    def _check_recreated(self, keys: Iterable[Key]) -> None:
        """Repeat the Event about the size of each of these Services that has a new UID."""
        for key in keys:
            event, uid = self._oversized.get(key), self._record(key).uid
            if event and uid != event.uid and key in self._store.oversized:
                self._oversized[key] = msgspec.structs.replace(event, uid=uid)
                self._create_event(self._oversized[key])

    def failed_on_node(self, key: Key, reason: str, note: str) -> None:
        """Post an Event about a failure that can occur on any number of nodes.

        Each node has its own ``note``, so the failure only counts as new if the ports change.
        """
        record = self._record(key)
        self._create_event(_event(record, reason, _SYNC, note, problem=_ports(record)))

    def outage(self, key: Key, note: str, problem: str, since: str) -> None:
        """Post an Event about connections that have been failing ``since`` an RFC 3339 time.

        ``problem`` says what fails and why, and must be the same on every node.
        """
        period = dt.datetime.fromisoformat(since).timestamp() // _OUTAGE_PERIOD_SECONDS
        record, problem = self._record(key), f"{problem} {period}"
        event = _event(record, "ConnectionsFailing", _SYNC, note, problem=problem)
        self._create_event(msgspec.structs.replace(event, is_outage=True))

    def is_current(self, event: NodeEvent) -> bool:
        """Return whether an Event that was posted earlier is still worth delivering."""
        record = self._store.get(event.service) if event.service else None
        if record is None or record.uid != event.uid:
            return False
        if event.action == _SYNC:  # a failure on a node is news even if it has passed
            return True
        return event in self._invalid.get(record.key, ()) or event == self._oversized.get(
            record.key
        )

    def _record(self, key: Key) -> ServiceRecord:
        return self._store.get(key) or ServiceRecord(key)

    @staticmethod
    def _problem_event(record: ServiceRecord, reason: str, group: Sequence[Problem]) -> NodeEvent:
        note = problem = "; ".join(item.text for item in group)
        if reason in {ADDRESS_CONFLICT, HOST_PORT_COVERED}:
            # These can be about a node's own IP, which every node would word differently.
            wordings = sorted({_IP.sub("", item.text) for item in group})
            problem = f"{wordings} {_ports(record)}"
        return _event(record, reason, "ReadService", note, problem=problem)


def count_nodes(store: Store) -> int:
    """Count the nodes that have endpoints, as an estimate of how many agents there are."""
    slices = (state for record in store for state in record.slices.values())
    return len({endpoint.node for state in slices for endpoint in state.endpoints})


def _event(
    record: ServiceRecord, reason: str, action: str, note: str, *, problem: str
) -> NodeEvent:
    note = f"Service {record.key}: {note}"
    return NodeEvent(reason, action, note, record.key, record.uid, problem)


def _ports(record: ServiceRecord) -> str:
    """Describe a Service's addresses and ports in a way that doesn't depend on the node."""
    parts = set[object]()
    for port in itertools.chain(*record.declared.values()):
        parts.add((port.protocol, port.port, port.node_port, port.health_check_node_port))
        # On a protected port, each node has removed its own IPs from the external ones.
        parts.update([port.cluster_ip] if port.spares_node else port.addresses)
    return " ".join(sorted(map(str, parts)))
