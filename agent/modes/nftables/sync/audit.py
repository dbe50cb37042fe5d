"""Compare a listing of onenth's nftables table with the content that was last written to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.nft.listing import Listing, canonical
from agent.sync.family_syncer import Drift

if TYPE_CHECKING:
    from agent.cluster.objects import Key
    from agent.modes.nftables.rules.table_content import DesiredTable


def find_drift(rules: DesiredTable, text: str, table: str) -> list[Drift]:
    """Return the differences in ``text``, the output of ``nft list table`` ("" if it's missing).

    ``table`` is the name to report them under, such as ``ip onenth``.
    """
    if not text:
        return [Drift(table, None, "missing")]
    actual = Listing(text)
    desired = rules.content()

    # Each difference is (name of the chain, set or map, element key or "", what happened).
    names = desired.chains.keys(), desired.elements.keys() | desired.sets
    found: set[tuple[str, str, str]] = set()
    for wanted, listed in zip(names, (actual.chains.keys(), actual.elements.keys()), strict=True):
        found |= {(name, "", "missing") for name in wanted - listed}
        found |= {(name, "", "stray") for name in listed - wanted}
    for name in desired.chains.keys() & actual.chains.keys():
        written, hook = desired.chains[name]
        lines = (hook, *written) if hook else written
        if list(map(canonical, lines)) != list(map(canonical, actual.chains[name])):
            found.add((name, "", "changed"))
    # This skips the session affinity sets, whose elements come from packets.
    for name in desired.elements.keys() & actual.elements.keys():
        different = desired.elements[name].items() ^ actual.elements[name].items()
        found |= {(name, key, "changed") for key, _ in different}

    owners: dict[tuple[str, str], Key] = {}
    for service, content in rules.services.items() if found else ():
        owners |= {(name, ""): service for name in content.chains}
        owners |= {(name, key): service for name, keys in content.elements.items() for key in keys}
    drift = [Drift(table, None, "dormant")] if actual.is_dormant else []
    drift += (
        Drift(table, name, what, owners.get((name, key))) for name, key, what in sorted(found)
    )
    return list(dict.fromkeys(drift))
