"""Tests for splitting iptables rules into tokens, and for quoting tokens."""

import pytest

from agent.errors import ParseError
from agent.proxy.iptables.syntax.tokenizer import quote, tokens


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
    "text", ['"', '-j "A', '-j "b c"d', '-j "b c"d e', '"a" "b" "c', r'-j "a\"']
)
def test_unpaired_quotation_mark_is_an_error(text: str) -> None:
    with pytest.raises(ParseError, match="unpaired quotation mark"):
        tokens(text)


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
