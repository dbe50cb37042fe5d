"""Parse iptables dumps in the formats that people attach to bug reports.

The output of ``iptables -S`` and ``iptables -L -n -v`` is first converted to ``iptables-save``
format. The conversion is line for line, so parse errors have the original line numbers.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from agent.errors import ParseError
from agent.modes.iptables.syntax.save_parser import SaveOutput, read_save
from agent.modes.iptables.syntax.tokenizer import quote

if TYPE_CHECKING:
    from collections.abc import Iterator

_LISTING_MARKER = re.compile(r"^(?:-[PN]|Chain) ", re.MULTILINE)
_CHAIN = re.compile(r"(?:-[PN]|Chain) (\S+)(?: (?:\(policy )?([A-Z]+))?")
#: A rule from ``iptables -S -v``, which prints ``-c PACKETS BYTES`` before the target.
_COUNTED_RULE = re.compile(r"^(-A .*) -c (\d+) (\d+)(?= -[jg] |$)")
#: Built-in chains, in the order in which iptables prints them.
_HOOKS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")
#: ``-S`` and ``-L`` don't print the table's name, so it is identified by its built-in chains.
_TABLE_BY_HOOKS = {
    frozenset(_HOOKS): "mangle",
    frozenset(_HOOKS) - {"FORWARD"}: "nat",
    frozenset({"INPUT", "FORWARD", "OUTPUT"}): "filter",
    frozenset({"PREROUTING", "OUTPUT"}): "raw",
}
_HEADING = re.compile(r"\s*(?:num\s+)?(pkts\s+bytes\s+)?target\s+prot\s")
_ADDRESS = r"!?[0-9a-f]*[.:][0-9a-f.:/]+"
#: A rule from ``iptables -L -n -v``. One-letter groups are named after the equivalent option, such
#: as ``-p``. Older versions of ip6tables leave the "opt" column empty.
_COLUMNS = re.compile(
    r"(?:\d+ )?\s*\d+[KMGT]?\s+\d+[KMGT]? (?P<target>[^\s\d]\S*|)\s+(?P<p>!?[\w-]+?)"
    r"(?:\s*(?P<fragment>--|-f|!f))?\s+(?P<i>\S+)\s+(?P<o>\S+)\s+"
    rf"(?P<s>{_ADDRESS})\s+(?P<d>{_ADDRESS})(?P<rest>(?:\s.*)?)"
)
_WILDCARDS = {"0", "all", "*", "0.0.0.0/0", "::/0"}
_COMMENT = re.compile(r"/\* (.*?) \*/")
#: Pairs of (regex for a match in ``iptables -L`` output, equivalent command-line options).
_MATCHES = (
    (r"(?:tcp|udp|sctp) dpts?:(!?)([\d:]+)", r"\1 --dport \2"),
    (r"flags:(!?)0x17/0x02", r"\1 --tcp-flags FIN,SYN,RST,ACK SYN"),
    (r"multiport ([sd]?ports) +(!?) ?([\d,:]+)", r"-m multiport \2 --\1 \3"),
    (r"(! )?(?:ct)?state ([A-Z,]+)", r"\1 --ctstate \2"),
    (r"ADDRTYPE match (src|dst)-type (!?)([A-Z,]+)", r"\2 --\1-type \3"),
    (r"mark match (! )?(\S+)", r"\1 --mark \2"),
    (r"nfacct-name +(\S+)", r"--nfacct-name \1"),
    (r"statistic mode random probability (\S+)", r"-m statistic --mode random --probability \1"),
    (
        r"statistic mode nth every (\d+) packet (\d+)",
        r"-m statistic --mode nth --every \1 --packet \2",
    ),
    (r"statistic mode nth every (\d+)", r"-m statistic --mode nth --every \1 --packet 0"),
    (r"recent: SET name: (\S+) side: source mask: (\S+)", r"-m recent --set --name \1 --mask \2"),
    (
        r"recent: CHECK seconds: (\d+) reap name: (\S+) side: source mask: (\S+)",
        r"-m recent --rcheck --seconds \1 --reap --name \2 --mask \3",
    ),
    (r"tcp|udp|sctp|\[goto\]", ""),
)
#: Triples of (target, regex for its arguments in ``iptables -L`` output, equivalent options).
_TARGETS = (
    ("DNAT", r"to:(\S+)(?: random)?(?: persistent)?", r"--to-destination \1"),
    ("SNAT", r"to:(\S+).*", r"--to-source \1"),
    ("MASQUERADE", r"(random\S*)", r"--\1"),
    ("REDIRECT", r"redir ports (\S+)", r"--to-ports \1"),
    ("REJECT", r"(reject-with \S+)", r"--\1"),
    ("MARK", r"MARK (or|xor|and|set) (\S+)", r"--\1-mark \2"),
    ("MARK", r"MARK xset (\S+)", r"--set-xmark \1"),
    ("CONNMARK", r"CONNMARK restore (?:ctmask \S+ ~nf)?mask (\S+)", r"--restore-mark --nfmask \1"),
    ("CONNMARK", r"CONNMARK (\w+).*", r"--\1-mark"),
    ("CT", r"CT (\w+).*", r"--\1"),
    ("CT", "NOTRACK", "--notrack"),
)


def parse_dump(text: str) -> SaveOutput:
    """Parse the output of ``iptables-save``, ``iptables -S`` or ``iptables -L -n -v``.

    The output for several tables may be concatenated.

    Raises:
        ParseError: The dump is malformed, or a table in ``-S`` or ``-L`` output is incomplete or
            repeated. The message includes the line number.
    """
    if not _LISTING_MARKER.search(text):
        return read_save(text)

    saved = SaveOutput()
    for first, hooks, lines in _listed_tables(text):
        table = _TABLE_BY_HOOKS.get(frozenset(hooks))
        if table is None or table in saved.tables:
            raise ParseError(f"line {first}: incomplete or repeated table")
        saved.tables |= read_save("\n".join([f"*{table}", *lines, "COMMIT"]), first - 1).tables
    return saved


def _listed_tables(text: str) -> Iterator[tuple[int, list[str], list[str]]]:
    """Split ``-S`` or ``-L`` output into tables.

    Yields ``(first line number, built-in chain names, lines in iptables-save format)``.
    """
    first = 1
    chain = ""
    hooks: list[str] = []
    lines: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        if not (match := _CHAIN.match(line)):
            lines.append(_convert_rule(line.rstrip(), chain, number))
            continue
        chain = match[1]
        if chain in _HOOKS:
            # Once a table has all of its built-in chains, a PREROUTING or INPUT chain marks the
            # start of the next table.
            if frozenset(hooks) in _TABLE_BY_HOOKS and chain in _HOOKS[:2]:
                yield first, hooks, lines
                first = number
                hooks = []
                lines = []
            hooks.append(chain)
        lines.append(f":{chain} {match[2] or '-'}")
    yield first, hooks, lines


def _convert_rule(line: str, chain: str, number: int) -> str:
    if heading := _HEADING.match(line):
        if not heading[1]:
            raise ParseError(f"line {number}: without -v, iptables -L does not print interfaces")
        return ""
    if not (columns := _COLUMNS.fullmatch(line)):
        if " anywhere" in line and not line.startswith("-A "):
            raise ParseError(f"line {number}: without -n, iptables -L prints names, not numbers")
        return _COUNTED_RULE.sub(r"[\2:\3] \1", line)

    words = []
    for option in "sdiop":
        value = columns[option]
        if value not in _WILDCARDS:
            negation = "! " if value.startswith("!") else ""
            words.append(f"{negation}-{option} {value.lstrip('!')}")
    if columns["fragment"] == "-f":
        words.append("-f")
    words += [f"-m comment --comment {quote(text)}" for text in _COMMENT.findall(columns["rest"])]
    words += _convert_extensions(columns["target"], _COMMENT.sub("", columns["rest"]).strip())
    return " ".join(["-A", chain, *filter(None, words)])


def _convert_extensions(target: str, text: str) -> Iterator[str]:
    """Convert the free-form end of an ``iptables -L`` line into match and target options.

    Unrecognized text is wrapped in a made-up ``-m listed`` match, so that a packet trace treats it
    as a condition that it can't evaluate.
    """
    option = "-g" if "[goto]" in text else "-j"
    jump = f"{option} {target}" if target else ""
    for name, pattern, options in _TARGETS:
        if name != target:
            continue
        if match := re.search(f"{pattern}$", text):
            jump = f"{jump} {match.expand(options)}"
            text = text[: match.start()]

    matches = []
    for pattern, options in _MATCHES:
        while match := re.search(rf"(?<!\S)(?:{pattern})(?!\S)", text):
            matches.append(" ".join(match.expand(options).split()))
            text = text[: match.start()] + text[match.end() :]

    # Options without their own -m, such as --dport, go first. Otherwise, they would be parsed as
    # part of the preceding -m extension.
    yield from sorted(matches, key=lambda options: options.startswith("-m "))
    if text.strip():
        yield f"-m listed {quote(' '.join(text.split()))}"
    yield jump
