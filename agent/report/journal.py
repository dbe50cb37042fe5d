"""Write log lines, and keep the latest ones for the status."""

from collections import Counter, deque
from collections.abc import Callable

from agent.report.status.document import LoggedEvent, rfc3339

_MAX_EVENTS = 30


class Journal:
    """The latest log entries, newest first, and how often each message has been recorded."""

    def __init__(self, wall: Callable[[], float]) -> None:
        self.events: deque[LoggedEvent] = deque(maxlen=_MAX_EVENTS)
        self.counts: Counter[str] = Counter()
        self._wall = wall

    def record(self, write: Callable[..., None], event: str, /, **fields: object) -> None:
        """Log a message with ``write``, such as ``log.info``, and keep it."""
        write(event, **fields)
        self.counts[event] += 1
        details = {name: value for name, value in fields.items() if value not in ("", None, [])}
        self.events.appendleft(LoggedEvent(rfc3339(self._wall()), event, details))
