"""Keep track of the API objects that failed validation."""

import itertools
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence

from agent import logs
from agent.proxy.cluster.objects import Key, Kind
from agent.proxy.state.external_addresses import ClosedFamily, IgnoredAddress, Refusal
from agent.report.status.document import MAX_ERROR_CHARS, MAX_LISTED, InvalidObject, UnservedPart


class InvalidObjects:
    """Tracks invalid API objects until they are fixed or deleted, and logs each problem once.

    Args:
        on_count_change: Called with an object kind and its new number of invalid objects.
    """

    def __init__(self, on_count_change: Callable[[Kind, int], None]) -> None:
        self._on_count_change = on_count_change
        self._objects: dict[tuple[Kind, Key | None], InvalidObject] = {}
        self._unserved: dict[tuple[Kind, Key | None], list[UnservedPart]] = {}
        self._counts: Counter[Kind] = Counter()
        self._log = logs.get()

    def update(
        self,
        kind: Kind,
        key: Key | None,
        reasons: Sequence[str],
        event: str = "",
        refusals: Sequence[Refusal] = (),
    ) -> None:
        """Replace the recorded problems of one object, and log a warning for each new one.

        Args:
            kind: The object's kind.
            key: The object's namespace and name, or None if they are unknown.
            reasons: All of its current problems; empty if it is now valid or has been deleted.
            event: The log message for the warnings.
            refusals: Those of its parts that clients can't use.
        """
        before = self._objects.pop((kind, key), None)
        self._unserved.pop((kind, key), None)
        known = before.reasons if before else ()
        reasons = [reason[:MAX_ERROR_CHARS] for reason in reasons]
        new = [reason for reason in reasons if reason not in known]
        if reasons:
            self._objects[kind, key] = InvalidObject(
                kind.value,
                _display_name(key),
                tuple(reasons),
                tuple(each for each in refusals if isinstance(each, IgnoredAddress)),
                tuple(each for each in refusals if isinstance(each, ClosedFamily)),
            )
        if refusals:
            self._unserved[kind, key] = [
                UnservedPart(_display_name(key), each.subject, str(each)[:MAX_ERROR_CHARS])
                for each in refusals
            ]

        for reason in new:
            self._log.warning(event, kind=kind.value, object=_display_name(key), reason=reason)
        if known and not reasons:
            self._log.info(
                "invalid object fixed or deleted", kind=kind.value, object=_display_name(key)
            )

        if bool(known) != bool(reasons):
            self._counts[kind] += 1 if reasons else -1
            self._on_count_change(kind, self._counts[kind])

    def keep(self, kind: Kind, invalid: Collection[Key | None]) -> None:
        """Keep tracking the objects in ``invalid``, and forget all other objects of this kind."""
        for known, key in list(self._objects):
            if known is kind and key not in invalid:
                self.update(kind, key, [])

    def status(self, about: str = "") -> tuple[InvalidObject, ...]:
        """Return up to 100 invalid objects for the status document.

        If ``about`` is a ``namespace/name`` or an IP, the objects that have this name, or on which
        this IP is ignored, come first.
        """
        objects: Iterable[InvalidObject] = self._objects.values()
        if about:
            objects = sorted(objects, key=lambda invalid: not invalid.is_about(about))
        return tuple(itertools.islice(objects, MAX_LISTED))

    def unserved(self) -> tuple[UnservedPart, ...]:
        """Return up to 100 parts that clients can't use, with the objects taking turns."""
        turns = itertools.zip_longest(*self._unserved.values())
        return tuple(itertools.islice(filter(None, itertools.chain(*turns)), MAX_LISTED))


def _display_name(key: Key | None) -> str:
    return str(key or "(no name)")
