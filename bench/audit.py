"""Measure an audit: compare a sample of the rules in the kernel with the accepted ones.

While no other program changes rules, one number is enough. Otherwise an audit compares hashes of
chains with those that a sync left.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.kernel.backend_choice import Backend
from bench import objects
from bench.bed import Bed, store, syncer
from bench.figures import Figure, settled
from bench.first import AGAIN, FIRST
from bench.scale import SERVICES
from bench.timing import Spent, median, spend

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bench.daemon import Clusters
    from bench.scale import Scale

_WHOLE, _FIXED = 150.0, 50.0
_MILLI = 1000.0
_ROUNDS = 5
#: Rounds in which every chain comes by once; a sample has at least 5 percent.
_LAP = 21
#: On legacy, an audit with python-iptables may take this part of one that reads the rules as text.
#: With fewer Services, most of it is the start of the library, so a quick run leaves it out.
#: The goal is a third of the audit before python-iptables (1.23 s). Since then, reading the text
#: has become faster, too (0.75 s), so a half of that is slightly stricter.
_LEGACY_SHARE = 1 / 2
_LEGACY_ENDPOINTS = 5


def measure(scale: Scale, _clusters: Clusters) -> Iterator[Figure]:
    """All of target 7."""
    size = f"{scale.services} x {scale.endpoints}"
    target, note = scale.of(_FIXED, _WHOLE), scale.note(_FIXED, _WHOLE, "ms")
    with Bed(Backend.NFT) as bed:
        writer = syncer(bed.kernel, Backend.NFT)
        state = store(scale.services, scale.endpoints)
        writer.prepare(state)

        def sync(*, full: bool) -> Spent:
            return bed.call(spend, lambda: writer.sync(state, full=full))[1]

        FIRST[scale.services].append(sync(full=False))

        def rounds(count: int, *, others: bool) -> list[float]:
            found = []
            for number in range(count):
                if others:
                    _change(bed, number)
                differences, spent = spend(writer.audit, tidy=False)
                if differences:
                    raise RuntimeError(f"the audit found {differences}")
                found.append(spent.cpu * _MILLI)
            return found

        def figures(what: str, count: int, *, others: bool) -> Sequence[Figure]:
            found = bed.call(rounds, count, others=others)

            def judge() -> list[Figure]:
                name = f"audit, nft, {size}, {what}"
                details = {"ms": found}
                return [Figure(name, median(found), "ms", target, note=note, details=details)]

            return settled(
                judge, lambda: found.extend(bed.call(rounds, count, others=others)), scale.again
            )

        yield from figures("nobody else writes", _ROUNDS, others=False)
        yield from figures("others write, first lap", _LAP, others=True)
        yield from figures("others write", _ROUNDS, others=True)
        AGAIN[scale.services].append(sync(full=True))
        yield from figures("others write, after a full sync", _ROUNDS, others=True)
    if not scale.quick:
        yield from _legacy(scale)


def _legacy(scale: Scale) -> Sequence[Figure]:
    """An audit with python-iptables and one that reads the rules as text, in turns.

    A Service changes before each audit.
    """
    name = f"audit, legacy, {SERVICES} x {_LEGACY_ENDPOINTS}, python-iptables over iptables-save"
    spent: dict[bool, list[float]] = {True: [], False: []}
    with Bed(Backend.LEGACY) as bed:
        writer = syncer(bed.kernel, Backend.LEGACY)
        state = store(SERVICES, _LEGACY_ENDPOINTS)
        writer.prepare(state)
        bed.call(writer.sync, state)
        bed.call(writer.audit)  # the first audit after a full sync reads everything

        def measure() -> None:
            for number, has_library in enumerate([True, False] * _ROUNDS):
                pods = objects.pods_of(number + 1, _LEGACY_ENDPOINTS)
                state.put_slice(objects.decoded_slice(objects.endpoint_slice(number, pods)))
                bed.call(writer.sync, state)
                bed.kernel.has_library = has_library
                drift, cost = bed.call(spend, writer.audit)
                if drift or bed.kernel.has_library != has_library:
                    raise RuntimeError(f"the audit failed: {drift}")
                spent[has_library].append(cost.cpu * _MILLI)

        def judge() -> list[Figure]:
            library, text = median(spent[True]), median(spent[False])
            note = f"{library:.0f} ms over {text:.0f} ms of CPU"
            return [Figure(name, library / text, "x", _LEGACY_SHARE, note=note)]

        measure()
        return settled(judge, measure, scale.again)


def _change(bed: Bed, number: int) -> None:
    """Somebody else adds a rule."""
    bed.bare(f"*filter\n:OTHERS-{number} - [0:0]\n-A OTHERS-{number} -j RETURN\nCOMMIT\n")
