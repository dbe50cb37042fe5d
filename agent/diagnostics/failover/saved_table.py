"""Parse the ``onenth-failover`` table from a dump made by ``nft -j list``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.failover.actual_table import ActualTable
from agent.diagnostics.nftables.json_parser import parse_tables
from agent.diagnostics.nftables.rule import Concatenation
from agent.failover import rules, sets
from agent.state.model import FAILOVER_TABLE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.diagnostics.nftables.rule import ListedTable
    from agent.diagnostics.reader_interface import Dump
    from agent.failover.sets import Element
    from agent.state.model import Family


def parse_table(dump: Dump, family: Family) -> ActualTable | None:
    """Return one IP family's failover table, or None if the dump doesn't contain it.

    Raises:
        ParseError: The dump is malformed.
    """
    # The second test only saves parsing a large dump again.
    if not dump.is_nft_json or FAILOVER_TABLE not in dump.text:
        return None
    for table in parse_tables(dump.text):
        if table.full_name == rules.table_name(family):
            return ActualTable(
                family=family,
                sets=frozenset(table.sets),
                comments={
                    name: [rule.comment for rule in chain]
                    for name, chain in table.chains.items()
                    if chain
                },
                elements=frozenset(_static_elements(table)),
                is_dormant=table.is_dormant,
            )
    return None


def _static_elements(table: ListedTable) -> Iterator[Element]:
    """Yield the well-formed elements of the sets that the agent fills.

    This leaves out the dynamic sets, which rules fill as packets arrive.
    """
    for name, fields in sets.STATIC_SETS.items():
        for element in table.elements(name):
            key = element.key.parts if isinstance(element.key, Concatenation) else (element.key,)
            values = tuple(part for part in (*key, element.data) if isinstance(part, str | int))
            if tuple(map(type, values)) == fields.key + fields.value:
                yield name, values
