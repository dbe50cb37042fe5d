"""Tests for parsing libnftables-json(5) expressions and statements, including error messages."""

from __future__ import annotations

import json

import pytest

from agent.diagnostics.nftables.json_parser import parse_tables
from agent.diagnostics.nftables.rule import (
    ANONYMOUS_CHAIN,
    AnonymousSet,
    BinaryOperation,
    Comparison,
    ConntrackKey,
    Expression,
    Hook,
    ListedSet,
    ListedTable,
    Mangle,
    MapLookup,
    MetaKey,
    NamedStatement,
    Nat,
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

IN_TABLE = {"family": "ip", "table": "t"}
MARK = {"meta": {"key": "mark"}}


def parse_table(*items: object, text: str = "") -> ListedTable:
    """Parse a table made of the given JSON objects. ``text`` is its plain ``nft list`` output."""
    table = {"table": {"family": "ip", "name": "t", "handle": 7}}
    (parsed,) = parse_tables(json.dumps({"nftables": [table, *items]}), text)
    return parsed


def rule(*listed: object, handle: int = 2) -> object:
    """Return the JSON object for a rule in chain ``c`` with the given statements."""
    return {"rule": {**IN_TABLE, "chain": "c", "handle": handle, "expr": listed}}


def parse_statements(*listed: object) -> tuple[Statement, ...]:
    return parse_table(rule(*listed)).chains["c"][0].statements


def parse_expression(listed: object) -> Expression:
    """Parse a JSON expression by embedding it in a rule as the right-hand side of a match."""
    (comparison,) = parse_statements({"match": {"op": "==", "left": MARK, "right": listed}})
    assert isinstance(comparison, Comparison)
    return comparison.right


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        ("@allowed", SetReference("allowed")),
        (MARK, MetaKey("mark")),
        ({"goto": {"target": "web"}}, Verdict("goto", "web")),
        ({"&": [MARK, 1]}, BinaryOperation("&", (MetaKey("mark"), 1))),
        ({"&": []}, UnknownExpression("&")),
        ({"&": 1}, UnknownExpression("&")),
        ({"range": [80, 90]}, Range(80, 90)),
        ({"prefix": {"addr": "0.0.1.1", "len": 24}}, Prefix("0.0.1.1/24", 256, 511)),
        ({"map": {"key": MARK, "data": "@m"}}, MapLookup(MetaKey("mark"), SetReference("m"))),
        ({"ct": {"key": "saddr", "dir": "reply"}}, ConntrackKey("saddr", "reply")),
        ({"fib": {"flags": "daddr", "result": "type"}}, RouteLookup(frozenset({"daddr"}), "type")),
        (
            {"fib": {"flags": ["saddr", "iif"], "result": "oif"}},
            RouteLookup(frozenset({"saddr", "iif"}), "oif"),
        ),
        ({"numgen": {"mod": 1, "offset": 5}}, RandomNumber("numgen", 1, 5)),
        ({"jhash": {"mod": 2}}, RandomNumber("jhash", 2, 0)),
        ({"numgen": {"mod": 0}}, UnknownExpression("numgen")),
        ({"other": {"mod": 2}}, UnknownExpression("other")),
    ],
)
def test_each_expression_is_parsed_into_its_type(listed: object, expected: Expression) -> None:
    assert parse_expression(listed) == expected


def test_anonymous_set_elements_have_keys_but_no_values() -> None:
    parsed = parse_expression({"set": [80, {"elem": {"val": 443}}]})

    assert isinstance(parsed, AnonymousSet)
    assert parsed.elements == (SetElement(80), SetElement(443))


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        ({"mangle": {"key": MARK, "value": 1}}, Mangle(MetaKey("mark"), 1)),
        (
            {"vmap": {"key": MARK, "data": "@m"}},
            VerdictMap(MapLookup(MetaKey("mark"), SetReference("m"))),
        ),
        ({"snat": {"family": "ip", "addr": "10.0.0.1"}}, Nat("snat", "ip", "10.0.0.1")),
        ({"redirect": None}, Nat("redirect")),
        ({"set": {"op": "add", "set": "@s", "elem": MARK}}, SetUpdate("s", 0)),
        ("goto { drop }", NamedStatement(ANONYMOUS_CHAIN)),
        ("xt match", NamedStatement("'xt match'")),
    ],
)
def test_statement_is_parsed_without_losing_the_next_one(
    listed: object, expected: Statement
) -> None:
    assert parse_statements(listed, {"drop": None}) == (expected, Verdict("drop"))


def test_rules_are_numbered_from_one_and_have_no_text_by_default() -> None:
    table = parse_table(rule(handle=9), rule(handle=4))

    assert [(listed.number, listed.text) for listed in table.chains["c"]] == [(1, ""), (2, "")]


def test_set_timeout_and_filter_chain_hook_are_parsed() -> None:
    table = parse_table(
        {"set": {**IN_TABLE, "name": "s", "elem": [1], "timeout": 60}},
        {"chain": {**IN_TABLE, "name": "in", "hook": "input", "policy": "drop"}},
    )

    assert table.sets == {"s": ListedSet((SetElement(1),), 60)}
    assert table.hooks == {"in": Hook("input", 0, "drop", is_nat=False)}


def test_long_set_is_truncated_in_the_rule_text() -> None:
    text = f"table ip t {{\n\tchain c {{\n\t\tmark {{ {'1' * 200} }} drop # handle 2\n"

    assert parse_table(rule(), text=text).chains["c"][0].text == f"mark {{ {'1' * 160}... }} drop"


@pytest.mark.parametrize(
    ("listed", "message"),
    [
        (
            {
                "match": {
                    "op": "==",
                    "left": {"payload": {"protocol": "ip6", "field": "daddr"}},
                    "right": "x" * 90,
                }
            },
            f"'{'x' * 80}' is not a valid IP address",
        ),
        ({"dnat": {"addr": {"concat": ["POD", 80]}}}, "'POD' is not a valid IP address"),
        (
            {"dnat": {"addr": {"map": {"key": MARK, "data": {"set": [[0, "POD"]]}}}}},
            "'POD' is not a valid IP address",
        ),
        ({"vmap": {"key": MARK, "data": 1}}, "map lookup does not specify a map"),
        (
            {"vmap": {"key": MARK, "data": {"set": [[1]]}}},
            "map element is not a key-value pair",
        ),
    ],
)
def test_error_message_says_what_is_invalid(listed: object, message: str) -> None:
    with pytest.raises(ParseError) as raised:
        parse_statements(listed)

    assert str(raised.value) == message


def test_an_error_shows_the_beginning_of_an_invalid_statement() -> None:
    with pytest.raises(ParseError, match=r"^\"\['x{78}\" is not a statement or an expression$"):
        parse_statements(["x" * 90])


def test_incomplete_output_is_an_error() -> None:
    with pytest.raises(ParseError, match="invalid or truncated nft JSON"):
        parse_tables('{"nftables": [')


def test_iptables_nfqueue_target_is_parsed_as_a_queue_statement() -> None:
    """An nftables rule can use this xtables target if the kernel has no ``queue`` statement."""
    assert parse_statements({"xt": {"type": "target", "name": "NFQUEUE"}}) == (
        NamedStatement("queue"),
    )
