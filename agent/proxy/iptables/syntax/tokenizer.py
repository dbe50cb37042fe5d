"""Split an iptables rule into tokens, using iptables-save's quoting."""

import re

from agent.errors import ParseError

_WORD = re.compile(r'\s*(?:"((?:[^"\\]|\\.)*)"(?=\s|$)|([^\s"]\S*))', re.DOTALL)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_PLAIN = re.compile(r"[^\s\"'\\]+")


def tokens(text: str) -> list[str]:
    """Split a rule at whitespace, treating a double-quoted string as one token and unescaping it.

    Raises:
        ParseError: A quote is never closed, or more text follows a closing quote without a space.
    """
    if '"' not in text:
        return text.split()

    # Fast path for the common case: a single quoted string (the comment) with no escapes.
    before, quoted, *rest = text.split('"')
    if len(rest) == 1 and "\\" not in quoted and not (before[-1:] + rest[0][:1]).strip():
        return [*before.split(), quoted, *rest[0].split()]

    words: list[str] = []
    position = 0
    while match := _WORD.match(text, position):
        quoted, plain = match.groups()
        if plain:
            words.append(plain)
        elif "\\" in quoted:
            words.append(_ESCAPE.sub(r"\1", quoted))
        else:
            words.append(quoted)
        position = match.end()
    if text[position:].strip():
        raise ParseError("unpaired quotation mark")
    return words


def quote(word: str) -> str:
    """Double-quote and escape a token if it is empty or has whitespace, quotes or backslashes."""
    if _PLAIN.fullmatch(word):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"') + '"'
