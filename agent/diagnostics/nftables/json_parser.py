"""Parse the output of ``nft -j list`` into the types in ``agent.diagnostics.nftables.rule``.

This is the only module that interprets nft's JSON format (libnftables-json(5)). The JSON doesn't
include a rule's text, such as ``tcp dport 80 accept``, so the text is looked up by rule handle in
the output of ``nft -a list``.
"""

from __future__ import annotations

import ipaddress
import re
from typing import TYPE_CHECKING, Any

import msgspec

from agent.diagnostics.nftables.rule import (
    ANONYMOUS_CHAIN,
    AnonymousSet,
    BinaryOperation,
    Comparison,
    Concatenation,
    ConntrackKey,
    Expression,
    Hook,
    ListedRule,
    ListedSet,
    ListedTable,
    Mangle,
    MapLookup,
    MetaKey,
    NamedStatement,
    Nat,
    Payload,
    Prefix,
    RandomNumber,
    Range,
    RouteLookup,
    SetElement,
    SetReference,
    SetUpdate,
    Statement,
    UnknownExpression,
    Verdict,
    VerdictMap,
)
from agent.errors import ParseError
from agent.state.addresses import canonical_addresses

if TYPE_CHECKING:
    from collections.abc import Iterator

_VERDICTS = {"accept", "drop", "reject", "return", "continue", "jump", "goto"}
_OPERATORS = {"&", "|", "^", "<<", ">>"}
_RANDOM = {"numgen", "jhash", "symhash"}
#: The kernel's limit on the expressions in a rule (``NFT_RULE_MAXEXPRS``).
_MAX_STATEMENTS = 128
_TABLE = re.compile(r"table (\w+) (\S+) \{")
_CHAIN = re.compile(r"\tchain (\S+) \{")
_RULE = re.compile(r"\t\t(.*) # handle (\d+)")
#: Matches a long inline set or map, such as one with 1,000 endpoints, to truncate it for display.
_LONG_SET = re.compile(r"(\{ [^}]{160})[^}]+ \}")

#: A table's family and name, such as ``("ip", "onenth")``.
_TableId = tuple[str, str]


class _TableObject(msgspec.Struct):
    family: str
    name: str
    handle: int
    flags: Any = []


class _ChainObject(msgspec.Struct):
    family: str
    table: str
    name: str
    hook: str = ""
    prio: int = 0
    policy: str = "accept"
    type: str = "filter"


class _RuleObject(msgspec.Struct):
    family: str
    table: str
    chain: str
    handle: int
    expr: list[Any]
    comment: str = ""


class _SetObject(msgspec.Struct):
    family: str
    table: str
    name: str
    elem: Any = []
    timeout: int = 0


class _Item(msgspec.Struct):
    """An entry in the top-level ``nftables`` array.

    At most one attribute is set. Other kinds of objects, such as flowtables, are ignored.
    """

    table: _TableObject | None = None
    chain: _ChainObject | None = None
    rule: _RuleObject | None = None
    set: _SetObject | None = None
    map: _SetObject | None = None


class _Output(msgspec.Struct):
    nftables: list[_Item]


def parse_tables(listing: str, text: str = "") -> list[ListedTable]:
    """Parse nft's JSON output into tables, converting IP addresses to canonical form.

    Args:
        listing: The output of ``nft -j list ruleset`` or ``nft -j list table``.
        text: The output of ``nft -a list`` for the same tables, with or without set elements. If
            omitted, each rule's ``text`` is empty.

    Raises:
        ParseError: The listing isn't nft's JSON, or contains an invalid value.
    """
    try:
        items = msgspec.json.decode(canonical_addresses(listing), type=_Output).nftables
    except (msgspec.DecodeError, RecursionError) as error:
        raise ParseError(f"invalid or truncated nft JSON ({error})") from error

    texts = _rule_texts(text)
    tables: dict[_TableId, ListedTable] = {}
    for item in items:
        if new := item.table:
            table_id = new.family, new.name
            is_dormant = "dormant" in _as_list(new.flags)
            listed = ListedTable(*table_id, handle=new.handle, is_dormant=is_dormant)
            tables.setdefault(table_id, listed)
        elif part := item.chain or item.rule or item.set or item.map:
            table_id = part.family, part.table
            if table_id in tables:
                _add(tables[table_id], item, texts.get(table_id, {}))
    return list(tables.values())


def _add(table: ListedTable, item: _Item, texts: dict[tuple[str, int], str]) -> None:
    """Add a chain, a rule, a set or a map to its table."""
    chain = item.chain
    if chain and chain.hook:
        table.hooks[chain.name] = Hook(
            name=chain.hook, priority=chain.prio, policy=chain.policy, is_nat=chain.type == "nat"
        )
    elif chain:
        table.chains.setdefault(chain.name, [])
    elif rule := item.rule:
        if len(rule.expr) > _MAX_STATEMENTS:
            raise ParseError(f"a rule in {rule.chain} has more than {_MAX_STATEMENTS} statements")
        rules = table.chains.setdefault(rule.chain, [])
        text = texts.get((rule.chain, rule.handle), "")
        rules.append(ListedRule(len(rules) + 1, text, tuple(_statements(rule.expr)), rule.comment))
    elif named := item.set or item.map:
        elements = _elements(named.elem, is_map=item.map is not None)
        table.sets[named.name] = ListedSet(elements, named.timeout)


def _rule_texts(text: str) -> dict[_TableId, dict[tuple[str, int], str]]:
    """Parse the output of ``nft -a list`` into ``{table: {(chain, handle): rule text}}``."""
    texts: dict[_TableId, dict[tuple[str, int], str]] = {}
    table = ("", "")
    chain = ""
    for line in text.splitlines():
        if match := _RULE.fullmatch(line):
            shortened = _LONG_SET.sub(r"\1... }", match[1])
            texts.setdefault(table, {})[chain, int(match[2])] = shortened
        elif match := _CHAIN.match(line):
            chain = match[1]
        elif match := _TABLE.match(line):
            table = match[1], match[2]
    return texts


# Statements --------------------------------------------------------------------------------


def _statements(listed: list[Any]) -> Iterator[Statement]:
    """Yield a rule's statements, including those nested in a set update.

    For example, ``add @clients { ip saddr limit rate 10/second }`` yields ``add``, then ``limit``.
    """
    for statement in listed:
        if isinstance(statement, str):  # nft prints plain text if there is no JSON form
            is_jump = statement.startswith(("jump ", "goto "))
            yield NamedStatement(ANONYMOUS_CHAIN if is_jump else f"'{statement}'")
            continue
        name, argument = _only_member(statement)
        is_queue = (name, argument) == ("xt", {"type": "target", "name": "NFQUEUE"})
        yield NamedStatement("queue") if is_queue else _statement(name, argument)
        match name, argument:
            case "set", {"stmt": list(nested)}:
                yield from _statements(nested)


def _statement(name: str, argument: Any) -> Statement:
    match name, argument:
        case "match", {"left": left, "op": str(operator), "right": right}:
            return _comparison(_expression(left), operator, _expression(right))
        case "vmap", {"key": key, "data": data}:
            return VerdictMap(_map_lookup(key, data))
        case "mangle", {"key": key, "value": value}:
            return Mangle(_expression(key), _expression(value))
        case "dnat" | "snat" | "redirect", dict() | None:
            return _nat(name, argument or {})
        case "set", {"op": "add" | "update", "set": str(reference), "elem": element}:
            return SetUpdate(reference.removeprefix("@"), _timeout(element))
        case "match" | "vmap" | "mangle" | "dnat" | "snat" | "redirect", _:
            raise ParseError(f"{name} statement has an invalid argument: {str(argument)[:80]}")
    return _verdict(name, argument) if name in _VERDICTS else NamedStatement(name)


def _verdict(name: str, argument: Any) -> Verdict:
    if name not in {"jump", "goto"}:
        return Verdict(name)
    match argument:
        case {"target": str(chain)}:
            return Verdict(name, chain)
    raise ParseError(f"{name} statement has no target chain")


def _comparison(left: Expression, operator: str, right: Expression) -> Comparison:
    match left:
        case Payload("ip" | "ip6", "saddr" | "daddr"):
            _check_addresses(right)
    return Comparison(left, operator, right)


def _nat(name: str, argument: dict[str, Any]) -> Nat:
    address = _expression(argument["addr"]) if "addr" in argument else None
    _check_addresses(address)
    return Nat(
        name=name,
        family=str(argument.get("family", "")),
        address=address,
        port=_expression(argument["port"]) if "port" in argument else None,
    )


def _check_addresses(expression: Expression | None) -> None:
    """Raise ParseError on a malformed IP address, which usually means the dump was redacted."""
    match expression:
        case str():
            try:
                ipaddress.ip_address(expression)
            except ValueError as error:
                raise ParseError(f"{expression[:80]!r} is not a valid IP address") from error
        case Concatenation((address, *_)):
            _check_addresses(address)
        case MapLookup(_, AnonymousSet(elements)):
            for element in elements:
                _check_addresses(element.data)


def _timeout(element: Any) -> int:
    match element:
        case {"elem": {"timeout": int(seconds)}}:
            return seconds
    return 0


# Expressions -------------------------------------------------------------------------------


def _expression(value: Any) -> Expression:
    if isinstance(value, str):
        return SetReference(value[1:]) if value.startswith("@") else value
    if isinstance(value, int):
        return value
    if isinstance(value, list) and value:  # a list of flags means their bitwise OR
        return BinaryOperation("|", tuple(map(_expression, value)))
    name, argument = _only_member(value)
    if name in _VERDICTS:
        return _verdict(name, argument)
    if name in _OPERATORS and isinstance(argument, list) and argument:
        return BinaryOperation(name, tuple(map(_expression, argument)))
    return _composite(name, argument) or _packet_data(name, argument) or UnknownExpression(name)


def _composite(name: str, argument: Any) -> Expression | None:
    """Parse a concatenation, prefix, range, set or map lookup. Return None for anything else."""
    match name, argument:
        case "concat", [_, *_]:
            return Concatenation(tuple(map(_expression, argument)))
        case "prefix", {"addr": str() | int() as address, "len": int(length)}:
            return _prefix(address, length)
        case "range", [first, last]:
            return Range(_expression(first), _expression(last))
        case "set", _:
            return AnonymousSet(_elements(argument, is_map=False))
        case "map", {"key": key, "data": data}:
            return _map_lookup(key, data)
    return None


def _packet_data(name: str, argument: Any) -> Expression | None:
    """Parse an expression whose value varies per packet, or return None if unsupported."""
    match name, argument:
        case "payload", {"protocol": str(protocol), "field": str(field)}:
            return Payload(protocol, field)
        case "meta", {"key": str(key)}:
            return MetaKey(key)
        case "ct", {"key": str(key)}:
            return ConntrackKey(key, str(argument.get("dir", "original")))
        case "fib", {"flags": flags, "result": str(result)}:
            return RouteLookup(frozenset(map(str, _as_list(flags))), result)
        case _, {"mod": int(modulus)} if name in _RANDOM and modulus > 0:
            return _random_number(name, modulus, argument)
    return None


def _random_number(name: str, modulus: int, argument: dict[str, Any]) -> RandomNumber:
    offset = argument.get("offset")
    seed = argument.get("seed")
    return RandomNumber(
        name=name,
        modulus=modulus,
        offset=offset if isinstance(offset, int) else 0,
        hashed=_expression(argument["expr"]) if "expr" in argument else None,
        seed=seed if isinstance(seed, int) else None,
    )


def _prefix(address: str | int, length: int) -> Prefix:
    """Parse an ``address/length`` prefix.

    Packet marks can be matched by prefix too. ``address`` is then a 32-bit integer, which is
    handled like an IPv4 address.
    """
    text = f"{address}/{length}"
    try:
        network = ipaddress.ip_network((address, length), strict=False)
    except ValueError as error:
        raise ParseError(f"{text!r} is not a valid CIDR") from error
    return Prefix(text, int(network[0]), int(network[-1]))


def _map_lookup(key: Any, data: Any) -> MapLookup:
    match data:
        case str():
            return MapLookup(_expression(key), SetReference(data.removeprefix("@")))
        case {"set": elements}:
            return MapLookup(_expression(key), AnonymousSet(_elements(elements, is_map=True)))
    raise ParseError("map lookup does not specify a map")


def _elements(listed: Any, *, is_map: bool) -> tuple[SetElement, ...]:
    if not is_map:
        return tuple(_element(key, None) for key in _as_list(listed))
    elements = []
    for pair in _as_list(listed):
        if not isinstance(pair, list) or len(pair) != 2:
            raise ParseError("map element is not a key-value pair")
        key, data = pair
        elements.append(_element(key, _expression(data)))
    return tuple(elements)


def _element(key: Any, data: Expression | None) -> SetElement:
    match key:
        case {"elem": {"val": value} as attributes}:
            return SetElement(_expression(value), data, str(attributes.get("comment", "")))
    return SetElement(_expression(key), data)


def _as_list(value: Any) -> list[Any]:
    """Wrap a bare value in a list, because nft omits the brackets around a single item."""
    return value if isinstance(value, list) else [value]


def _only_member(value: Any) -> tuple[str, Any]:
    """Unpack ``{name: argument}``, the JSON form of a statement or expression."""
    if not isinstance(value, dict) or len(value) != 1:
        raise ParseError(f"{str(value)[:80]!r} is not a statement or an expression")
    ((name, argument),) = value.items()
    return name, argument
