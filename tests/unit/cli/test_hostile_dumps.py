"""Tests that a dump can't control the terminal, flood it, or exhaust memory."""

from __future__ import annotations

import json

import pytest

from tests.support.commands import VALID_DUMP, onenth

CLEAR_SCREEN = "\x1bc"


def with_comment(comment: str) -> str:
    """Return a dump in which a rule with this comment keeps packets from all Services."""
    rule = f'-A KUBE-SERVICES -m comment --comment "{comment}" -j ACCEPT'
    return VALID_DUMP.replace("\n-A KUBE-SERVICES ", f"\n{rule}\n-A KUBE-SERVICES ")


def nft_dump(*statements: object, chain: str = "c") -> str:
    """Return nft's JSON for one rule at the prerouting hook."""
    place = {"family": "ip", "table": "t"}
    items = [
        {"table": {"family": "ip", "name": "t", "handle": 1}},
        {"chain": place | {"name": chain, "hook": "prerouting"}},
        {"rule": place | {"chain": chain, "handle": 2, "expr": statements}},
    ]
    return json.dumps({"nftables": items})


def set_mark(value: object) -> object:
    return {"mangle": {"key": {"meta": {"key": "mark"}}, "value": value}}


@pytest.mark.parametrize(
    ("command", "dump"),
    [
        ("explain shop/web", with_comment(CLEAR_SCREEN)),
        ("explain 10.96.0.1:80", nft_dump({"drop": None}, chain=CLEAR_SCREEN)),
    ],
    ids=["trace", "chain name"],
)
def test_escape_sequences_are_shown_as_text(command: str, dump: str) -> None:
    output = onenth(*command.split(), "--from-file", "-", stdin=dump).output

    assert r"\x1bc" in output
    assert CLEAR_SCREEN not in output


def test_a_huge_name_is_truncated() -> None:
    dump = nft_dump({"drop": None}, chain="long " * 100_000)

    output = onenth("explain", "10.96.0.1:80", "--from-file", "-", stdin=dump).output

    assert 0 < output.count("long") < 2000


@pytest.mark.parametrize(
    ("dump", "error"),
    [
        (nft_dump(set_mark({"numgen": {"mod": 2**32 - 1}})), "too many paths"),
        (nft_dump(set_mark("X")).replace('"X"', "[" * 800 + "1" + "]" * 800), "nested too deeply"),
    ],
    ids=["modulus", "nesting"],
)
def test_an_extreme_expression_is_an_error(dump: str, error: str) -> None:
    result = onenth("explain", "10.96.0.1:80", "--from-file", "-", stdin=dump)

    assert result.exit_code == 2
    assert error in result.stderr
