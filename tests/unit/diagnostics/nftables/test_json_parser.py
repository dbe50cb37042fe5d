"""Tests for parsing the output of ``nft --json list``.

Where a comment or docstring quotes a rule, the test's JSON is what nft 1.0.6 prints for that rule.
"""

from __future__ import annotations

import json

import pytest

from agent.diagnostics.nftables.json_parser import parse_tables
from agent.diagnostics.nftables.rule import (
    ANONYMOUS_CHAIN,
    AnonymousSet,
    BinaryOperation,
    Comparison,
    Concatenation,
    ConntrackKey,
    Hook,
    ListedSet,
    MapLookup,
    NamedStatement,
    Nat,
    Payload,
    Prefix,
    RandomNumber,
    SetElement,
    SetUpdate,
    Statement,
    UnknownExpression,
    Verdict,
)
from agent.errors import ParseError

TABLE = {"table": {"family": "ip", "name": "t", "handle": 7}}
IN_TABLE = {"family": "ip", "table": "t"}
SOURCE = {"payload": {"protocol": "ip", "field": "saddr"}}


def listing(*items: object) -> str:
    """Return nft's JSON output for the table ``ip t``, followed by the given objects."""
    return json.dumps({"nftables": [{"metainfo": {"version": "1.0.6"}}, TABLE, *items]})


def parse_statements(*listed: object) -> tuple[Statement, ...]:
    """Wrap JSON statements in a rule and a table, and return their parsed form."""
    (table,) = parse_tables(
        listing({"rule": {**IN_TABLE, "chain": "c", "handle": 2, "expr": listed}})
    )
    return table.chains["c"][0].statements


def comparison(left: object, right: object, operator: str = "==") -> object:
    return {"match": {"op": operator, "left": left, "right": right}}


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        (  # ip saddr != 10.0.0.0/8
            comparison(SOURCE, {"prefix": {"addr": "10.0.0.0", "len": 8}}, "!="),
            Comparison(Payload("ip", "saddr"), "!=", Prefix("10.0.0.0/8", 0x0A000000, 0x0AFFFFFF)),
        ),
        (  # ct state established,related
            comparison({"ct": {"key": "state"}}, ["established", "related"], "in"),
            Comparison(
                ConntrackKey("state"), "in", BinaryOperation("|", ("established", "related"))
            ),
        ),
        (  # socket transparent 1
            comparison({"socket": {"key": "transparent"}}, 1),
            Comparison(UnknownExpression("socket"), "==", 1),
        ),
        ({"goto": {"target": "web"}}, Verdict("goto", "web")),
        ({"reject": {"type": "icmp", "expr": "port-unreachable"}}, Verdict("reject")),
        ({"redirect": {"port": 8080}}, Nat("redirect", port=8080)),
        ({"counter": {"packets": 1, "bytes": 60}}, NamedStatement("counter")),
        ("jump { drop }", NamedStatement(ANONYMOUS_CHAIN)),
    ],
)
def test_each_statement_is_parsed_into_its_type(listed: object, expected: Statement) -> None:
    assert parse_statements(listed) == (expected,)


def test_anonymous_dnat_map_is_parsed_into_numbered_endpoints() -> None:
    """The rule is ``dnat to numgen random mod 2 map { 0 : 10.0.0.1 . 80, 1 : 10.0.0.2 . 80 }``."""
    pairs = [[0, {"concat": ["10.0.0.1", 80]}], [1, {"concat": ["10.0.0.2", 80]}]]
    number = {"numgen": {"mode": "random", "mod": 2, "offset": 0}}

    (nat,) = parse_statements({"dnat": {"addr": {"map": {"key": number, "data": {"set": pairs}}}}})

    assert isinstance(nat, Nat)
    assert isinstance(nat.address, MapLookup)
    assert isinstance(nat.address.map, AnonymousSet)
    assert nat.address.key == RandomNumber("numgen", 2)
    assert nat.address.map.elements[1] == SetElement(1, Concatenation(("10.0.0.2", 80)))


def test_limit_nested_in_a_set_update_becomes_a_separate_statement() -> None:
    """The rule is ``update @clients { ip saddr timeout 1m limit rate 1/second }``."""
    element = {"elem": {"val": SOURCE, "timeout": 60}}
    update = {"op": "update", "set": "@clients", "elem": element, "stmt": [{"limit": {"rate": 1}}]}

    assert parse_statements({"set": update}) == (SetUpdate("clients", 60), NamedStatement("limit"))


def test_parsed_table_includes_hooks_and_element_comments() -> None:
    hook = {"type": "nat", "hook": "output", "prio": -100, "policy": "accept"}
    key = {"elem": {"val": {"concat": ["tcp", 30080]}, "comment": "shop/web"}}

    (table,) = parse_tables(
        listing(
            {"chain": {**IN_TABLE, "name": "out", **hook}},
            {"map": {**IN_TABLE, "name": "ports", "elem": [[key, {"drop": None}]]}},
        )
    )

    element = SetElement(Concatenation(("tcp", 30080)), Verdict("drop"), "shop/web")
    assert (table.full_name, table.handle) == ("ip t", 7)
    assert table.hooks == {"out": Hook("output", -100, "accept", is_nat=True)}
    assert table.sets == {"ports": ListedSet((element,))}


def test_rule_text_is_looked_up_by_handle_in_the_plain_listing() -> None:
    rule = {"rule": {**IN_TABLE, "chain": "c", "handle": 2, "expr": [{"drop": None}]}}
    text = "table ip t { # handle 7\n\tchain c { # handle 1\n\t\tdrop # handle 2\n"

    (table,) = parse_tables(listing(rule), text)

    assert table.chains["c"][0].text == "drop"


@pytest.mark.parametrize(
    ("listed", "reason"),
    [
        (comparison(SOURCE, "x.x.x.x"), "'x.x.x.x' is not a valid IP address"),
        (comparison(SOURCE, {"prefix": {"addr": "10.x.0.0", "len": 8}}), "is not a valid CIDR"),
        ({"dnat": {"addr": "POD-IP"}}, "'POD-IP' is not a valid IP address"),
        ({"match": "1.2.3.4"}, "match statement has an invalid argument: 1.2.3.4"),
        ({"jump": None}, "jump statement has no target chain"),
        ({"vmap": {"key": SOURCE, "data": 1}}, "map lookup does not specify a map"),
        ({"vmap": {"key": SOURCE, "data": {"set": [1]}}}, "is not a key-value pair"),
        ({}, "is not a statement or an expression"),
    ],
)
def test_invalid_rule_raises_parse_error(listed: object, reason: str) -> None:
    with pytest.raises(ParseError, match=reason):
        parse_statements(listed)


@pytest.mark.parametrize("flags", ["dormant", ["dormant", "persist"]])
def test_dormant_flag_and_rule_comments_are_read_from_json_alone(flags: object) -> None:
    """nft prints a single table flag as a string, and multiple flags as a list."""
    dormant = {"table": {"family": "ip", "name": "off", "handle": 8, "flags": flags}}
    rule = {"rule": {**IN_TABLE, "chain": "c", "handle": 2, "expr": [], "comment": "why"}}
    active, off = parse_tables(listing(rule, dormant))

    assert (active.is_dormant, off.is_dormant) == (False, True)
    assert active.chains["c"][0].comment == "why"
