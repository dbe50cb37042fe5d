"""Parse ``nft list table`` output, so that it can be compared with the rules as written.

nft doesn't print a rule the way it was written: ``0x4000`` becomes ``0x00004000``, ``3600s``
becomes ``1h``, and a single-element set loses its braces. ``canonical`` removes these differences.
"""

import ipaddress
import re
from collections.abc import Callable, Iterator, Sequence

from agent.addresses import canonical_addresses

_COUNTS = re.compile(r" packets \d+ bytes \d+")
_BRACES = re.compile(r"\{ ([^}]*) \}")
_DURATION = re.compile(r"(?<=timeout )(?:\d+[dhms])+\b")
_SECONDS = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_HEXADECIMAL = re.compile(r"\b0x[0-9a-f]+\b")
#: Matches a ``FIRST-LAST`` IP range, which nft prints after merging adjacent CIDRs.
_RANGE = re.compile(r"(?<= )([0-9a-f]*[.:][0-9a-f.:]+)-([0-9a-f.:]+)")
_HOST = re.compile(r"(\.\d+)/32\b|/128\b")
_PRIORITIES = {"dstnat": -100, "filter": 0, "srcnat": 100}
_PRIORITY = re.compile(r"(?<=priority )(dstnat|filter|srcnat)( [+-] \d+|)")
_REPLACEMENTS: tuple[tuple[re.Pattern[str], Callable[[re.Match[str]], str]], ...] = (
    (_COUNTS, lambda _: ""),
    (_RANGE, lambda match: _range_to_cidrs(match[1], match[2])),
    (_BRACES, lambda match: match[1]),
    (re.compile(r"\S+(?:, [^\s,]+)+"), lambda match: ",".join(sorted(match[0].split(", ")))),
    (_HEXADECIMAL, lambda match: str(int(match[0], 16))),
    (_DURATION, lambda match: f"{_in_seconds(match[0])}s"),
    (_HOST, lambda match: match[1] or ""),
    (re.compile(r"mark != 0/1\b"), lambda _: f"mark & {1 << 31} != 0"),
    (re.compile(r"dnat ip6? to"), lambda _: "dnat to"),
    (_PRIORITY, lambda match: str(_PRIORITIES[match[1]] + int(match[2].replace(" ", "") or 0))),
    (re.compile(r"; policy accept;"), lambda _: ""),
)


def canonical(rule: str) -> str:
    """Normalize a rule so that its written and its printed form compare equal.

    The result is only for comparison, and may not be valid nft syntax.
    """
    for pattern, replacement in _REPLACEMENTS:
        rule = pattern.sub(replacement, rule)
    return rule


def equal(written: Sequence[str], printed: Sequence[str]) -> bool:
    """Return whether two lists of rules have the same meaning, in the same order."""
    return len(written) == len(printed) and all(map(_is_same_rule, written, printed, strict=True))


def _is_same_rule(written: str, printed: str) -> bool:
    # Normalizing is slow, and most rules are printed as they were written, apart from the counts.
    return written == _COUNTS.sub("", printed) or canonical(written) == canonical(printed)


def _range_to_cidrs(first: str, last: str) -> str:
    try:
        ends = ipaddress.ip_address(first), ipaddress.ip_address(last)
        return ", ".join(map(str, ipaddress.summarize_address_range(*ends)))
    except ValueError:
        return f"{first}-{last}"


def _in_seconds(duration: str) -> int:
    return sum(int(n) * _SECONDS[unit] for n, unit in re.findall(r"(\d+)([dhms])", duration))


class Listing:
    """A table parsed from ``nft list table`` output, with IP addresses in canonical form.

    Attributes:
        chains: Each chain's rules, by chain name. A base chain's list starts with its declaration,
            such as ``type nat hook output priority -100; policy accept;``.
        elements: ``{set or map name: {key: value}}``. A key includes the element's comment, if any.
            In a set, the values are "". Elements that expire are left out.
        is_dormant: Whether the table has the ``dormant`` flag, which disables all of its chains.
    """

    def __init__(self, text: str) -> None:
        """Parse one table, which must have nft's original tab indentation."""
        self.is_dormant = "\n\tflags dormant" in text
        self.chains: dict[str, list[str]] = {}
        self.elements: dict[str, dict[str, str]] = {}
        for block in canonical_addresses(text).split("\n\t}"):
            head, _, body = f"{block}\n".partition(" {\n\t\t" if " {\n\t\t" in block else " {\n")
            kind, _, name = head.rpartition("\t")[2].partition(" ")
            if kind == "chain":
                self.chains[name] = [line.strip() for line in body.splitlines()]
            elif kind in {"set", "map"}:
                self.elements[name] = dict(_read_elements(body))


def _read_elements(body: str) -> Iterator[tuple[str, str]]:
    """Yield ``(key, value)`` for each element of a set or map.

    Elements that expire, such as those that packets have added, are skipped.
    """
    elements = body.partition("elements = { ")[2].rpartition(" }")[0]
    if not elements:
        return
    for element in re.split(r",\s+", elements):
        if " expires " not in element:
            key, _, value = element.partition(" : ")
            yield key.partition(" counter packets ")[0], value
