"""Tests for input that must not take the iptables tokenizer's fast path.

The fast path handles the common case of a rule with exactly one quoted token, usually its comment.
"""

import pytest

from agent.errors import ParseError
from agent.proxy.iptables.syntax.tokenizer import tokens


def test_a_quotation_mark_within_a_word_is_part_of_the_word() -> None:
    assert tokens('x"a"') == ['x"a"']


def test_a_third_quotation_mark_is_an_error() -> None:
    with pytest.raises(ParseError, match="unpaired quotation mark"):
        tokens('a "b" c "d')
