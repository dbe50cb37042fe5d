"""Parse ``iptables-save`` output into tables, chains and rule strings.

The parser is strict, so that truncated output isn't mistaken for a table with fewer
rules. On malformed input, all public functions raise a ``ParseError`` with the line number.

nft allows any chain name, and iptables-save prints names unquoted. Names that wouldn't parse as a
single token are therefore percent-encoded (RFC 3986): ``my chain`` becomes ``my%20chain``.
"""

import re
import urllib.parse
from collections.abc import Container, Iterator

from agent.errors import ParseError
from agent.text import truncate

_TABLE = re.compile(r"\*([a-z]+)\s*")
_CHAIN = re.compile(r":(\S+) (?:-|[A-Z]+)(?: \[\d+:\d+\])?\s*")
#: One logical line. The quoted argument of a long option, such as ``--comment``, can span physical
#: lines. Quotes anywhere else (in ``#`` lines, chain names or interface names) are literal.
_LINE = re.compile(r'#[^\n]*|(?: --[\w-]+ "(?:[^"\\]|\\.)*"|(?! --[\w-]+ ")[^\n])*', re.DOTALL)
#: The declaration of a chain whose name contains white space or begins with a quotation mark.
_ODD_CHAIN = re.compile(
    r'\n:(?![^\s"]\S* (?:-|[A-Z]+)(?: \[\d+:\d+\])?\s*\n)'
    r"((?:(?!\n-A |\nCOMMIT\n).){1,1024}?) - \[\d+:\d+\](?=\n)",
    re.DOTALL,
)
#: How much of a line to include in an error message.
_MAX_QUOTED_CHARS = 120

#: Rules without the ``-A CHAIN`` prefix, by table and chain.
SavedRules = dict[str, dict[str, list[str]]]


def parse_save(text: str, wanted: Container[str] | None = None) -> SavedRules:
    """Parse a dump without packet counters. To save memory, only ``wanted`` chains get rules."""
    tables: SavedRules = {}
    chains: dict[str, list[str]] | None = None  # the current table's chains; None between tables
    for number, line in logical_lines(_encode_chain_names(text)):
        name, _, rule = line[3:].partition(" ") if line[:3] == "-A " else ("", "", "")
        if chains and name in chains:
            if wanted is None or name in wanted:
                chains[name].append(rule)
        elif line == "COMMIT" and chains is not None:
            chains = None
        elif chains is None and (table := _TABLE.fullmatch(line)) and table[1] not in tables:
            chains = tables[table[1]] = {}
        elif chains is not None and (chain := _CHAIN.fullmatch(line)) and chain[1] not in chains:
            chains[chain[1]] = []
        elif line and not line.startswith("#"):
            raise ParseError(
                f"line {number}: unexpected {truncate(line, _MAX_QUOTED_CHARS)!r}; iptables-save"
                " prints each table once, and each chain before its rules"
            )

    if chains is not None:
        end = text.count("\n") + 1
        raise ParseError(f"line {end}: the input ends without COMMIT, so it is probably truncated")
    return tables


def _encode_chain_names(text: str) -> str:
    """Percent-encode chain names that aren't a single token, in declarations, rules and jumps."""
    # Replace longer names first, or a rule in chain "a b c" could be attributed to chain "a b".
    for name in sorted(set(_ODD_CHAIN.findall(text)), key=len, reverse=True):
        word = urllib.parse.quote(name, safe="")
        text = text.replace(f"\n:{name} - [", f"\n:{word} - [")
        text = re.sub(rf"(?<=-A ){re.escape(name)}(?=[ \n])", word, text)
        text = re.sub(rf"(?<= -[jg] ){re.escape(name)}(?=\n)", word, text)
    return text


def logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield ``(line number, line)`` pairs. A newline in a quoted argument doesn't end the line."""
    number = 1
    position = 0
    while position < len(text):
        end = text.find("\n", position)
        line = text[position:end] if end >= 0 else text[position:]
        line_ends = 1
        # Skip the slow regex for the common cases: no quotes, or one simple quoted argument.
        is_whole = '"' not in line or (line.count('"') == 2 and '" -' in line and "\\" not in line)
        match = None if is_whole else _LINE.match(text, position)
        if match:
            line = match[0]
            line_ends += line.count("\n")
            if text[match.end() : match.end() + 1] not in {"", "\n"}:
                raise ParseError(
                    f"line {number}: unpaired quotation mark: {truncate(line, _MAX_QUOTED_CHARS)}"
                )
        yield number, line
        position += len(line) + 1
        number += line_ends
