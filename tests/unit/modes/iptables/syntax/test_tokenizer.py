"""Tests for splitting iptables rules into tokens, quoting tokens and parsing numbers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.errors import ParseError
from agent.modes.iptables.syntax.tokenizer import (
    MAX_QUOTED,
    integer,
    quote,
    tokens,
)
from agent.text import truncate


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", []),
        ("  -s   10.0.0.1\t-j A ", ["-s", "10.0.0.1", "-j", "A"]),
        ('"a b"', ["a b"]),
        ('--comment "a b" -j A', ["--comment", "a b", "-j", "A"]),
        ('--comment "" -j A', ["--comment", "", "-j", "A"]),
        ('--comment "a\nb"', ["--comment", "a\nb"]),
        ('"a" "b c"', ["a", "b c"]),
        (r'--comment "say \"hi\" \\ o\k" -j A', ["--comment", 'say "hi" \\ ok', "-j", "A"]),
        ('--comment\t"a b"\t-j', ["--comment", "a b", "-j"]),
        ("it's a\\b", ["it's", "a\\b"]),
        ('-i x"a -o b" -j', ["-i", 'x"a', "-o", 'b"', "-j"]),
    ],
)
def test_text_is_split_into_tokens(text: str, words: list[str]) -> None:
    """Whitespace separates tokens, except in double quotes. Backslashes escape only in quotes."""
    assert tokens(text) == words


@pytest.mark.parametrize(
    ("text", "rest"),
    [
        ('"', '"'),
        ('-j "A', '"A'),
        ('-j "b c"d', '"b c"d'),
        ('-j "b c"d e', '"b c"d e'),
        ('"a" "b" "c', '"c'),
        (r'-j "a\"', r'"a\"'),
        ('"' + "x" * 119, '"' + "x" * 119),
        ('"' + "x" * 120, '"' + "x" * 119 + "..."),
    ],
)
def test_unpaired_quotation_mark_is_an_error(text: str, rest: str) -> None:
    """The error shows up to 120 characters, starting at the offending quote."""
    with pytest.raises(ParseError) as caught:
        tokens(text)
    assert str(caught.value).partition(": ")[0] == "unpaired quotation mark"
    assert str(caught.value).partition(": ")[2].strip() == rest


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        ("a", "a"),
        ("", '""'),
        ("a b", '"a b"'),
        ("it's", '"it\'s"'),
        ('"', r'"\""'),
        ("\\", r'"\\"'),
        (r"\"", r'"\\\""'),
    ],
)
def test_token_is_quoted_only_if_necessary(word: str, quoted: str) -> None:
    """A token needs quotes if it is empty or contains whitespace, quotes or backslashes."""
    assert quote(word) == quoted
    assert tokens(f"{quote(word)} -j") == [word, "-j"]


@pytest.mark.parametrize(
    ("text", "number"),
    [("0", 0), ("10", 10), ("0x1F", 31), ("0XfF", 255), ("9", 9)],
)
def test_integers_are_decimal_or_hexadecimal(text: str, number: int) -> None:
    assert integer(text) == number


@pytest.mark.parametrize("text", ["", "x", "08", "0x", "1a", "0xg"])
def test_invalid_integer_is_an_error(text: str) -> None:
    with pytest.raises(ParseError) as caught:
        integer(text)
    assert str(caught.value) == f"{text!r} is not a number"


def test_text_quoted_in_an_error_is_truncated_to_120_characters() -> None:
    assert truncate("x" * 120, MAX_QUOTED) == "x" * 120
    assert truncate("x" * 121, MAX_QUOTED) == "x" * 120 + "..."


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=8), max_size=6))
def test_arbitrary_tokens_round_trip_through_quoting(words: list[str]) -> None:
    assert tokens(" ".join(map(quote, words))) == words
