"""Find the table ``onenth-failover`` in the output of ``nft list``, with or without ``-j``."""

from __future__ import annotations

import itertools
import re
from typing import TYPE_CHECKING

import msgspec

from agent.errors import ParseError
from agent.failover import rules
from agent.failover.actual_table import ActualTable
from agent.state.addresses import canonical_addresses
from agent.state.model import FAILOVER_TABLE

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from agent.failover.elements import Element
    from agent.state.model import Family

_BLOCK = re.compile(r"^([ \t]+)(set|chain) (\S+) \{[^\n]*\n(.*?)^\1\}", re.MULTILINE | re.DOTALL)
_ELEMENTS = re.compile(r"elements = \{([^}]*)\}")
_COMMENT = re.compile(r'comment "([^"]*)"')

_Keys = list[tuple[str | int, ...]]


class _Concatenation(msgspec.Struct):
    concat: tuple[str | int, ...]


class _Object(msgspec.Struct):
    """A table, a set or a rule in libnftables-json(5)."""

    family: str
    table: str = ""
    name: str = ""
    chain: str = ""
    comment: str = ""
    flags: str | list[str] = ""
    elem: msgspec.Raw = msgspec.Raw(b"[]")


class _Item(msgspec.Struct):
    table: _Object | None = None
    set: _Object | None = None
    rule: _Object | None = None


def parse_table(text: str, family: Family) -> ActualTable | None:
    """Return the table of a family; None if the text lacks it. Raises ParseError."""
    if FAILOVER_TABLE not in text:
        return None
    text = canonical_addresses(text)
    if not text.lstrip().startswith("{"):
        return _from_text(text, family)
    try:
        return _from_json(text, family)
    except msgspec.DecodeError as error:
        raise ParseError(f"invalid table {rules.table_name(family)}: {error}") from error


def _from_text(text: str, family: Family) -> ActualTable | None:
    pattern = rf"^table {rules.table_name(family)} \{{.*?^\}}"
    table = re.search(pattern, text, re.MULTILINE | re.DOTALL)
    if table is None:
        return None
    sets: dict[str, _Keys] = {}
    comments: dict[str, list[str]] = {}
    for _, kind, name, body in _BLOCK.findall(table[0]):
        if kind == "set":
            keys = (key for listed in _ELEMENTS.findall(body) for key in listed.split(","))
            sets[name] = [tuple(map(_field, key.strip().split(" . "))) for key in keys]
            continue
        for line in map(str.strip, body.splitlines()):
            if line and not line.startswith("type "):
                comments.setdefault(name, []).append("".join(_COMMENT.findall(line)))
    return _table(family, sets, comments, is_dormant="flags dormant" in table[0])


def _field(text: str) -> str | int:
    return int(text) if text.isdecimal() else text


def _from_json(text: str, family: Family) -> ActualTable | None:
    def is_own(owner: _Object) -> bool:
        return f"{owner.family} {owner.table or owner.name}" == rules.table_name(family)

    table = None
    sets: dict[str, _Keys] = {}
    comments: dict[str, list[str]] = {}
    ruleset = msgspec.json.decode(text, type=dict[str, list[_Item]])  # it has one key
    for item in itertools.chain.from_iterable(ruleset.values()):
        if item.table and is_own(item.table):
            table = item.table
        elif item.set and is_own(item.set) and item.set.name in rules.STATIC_SETS:
            sets[item.set.name] = list(_json_keys(item.set.elem))
        elif item.rule and is_own(item.rule):
            comments.setdefault(item.rule.chain, []).append(item.rule.comment)
    if table is None:
        return None
    return _table(family, sets, comments, is_dormant="dormant" in table.flags)


def _json_keys(elements: msgspec.Raw) -> Iterator[tuple[str | int, ...]]:
    for key in msgspec.json.decode(elements, type=list[str | int | _Concatenation]):
        yield key.concat if isinstance(key, _Concatenation) else (key,)


def _table(
    family: Family, sets: Mapping[str, _Keys], comments: dict[str, list[str]], *, is_dormant: bool
) -> ActualTable:
    """Keep the elements of the sets that the agent fills, if they have the right types."""
    elements: frozenset[Element] = frozenset(
        (name, key)
        for name, fields in rules.STATIC_SETS.items()
        for key in sets.get(name, ())
        if tuple(map(type, key)) == fields
    )
    return ActualTable(
        family=family,
        sets=frozenset(sets),
        comments=comments,
        elements=elements,
        is_dormant=is_dormant,
    )
