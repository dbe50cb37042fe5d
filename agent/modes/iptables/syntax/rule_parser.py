"""Parse iptables rules into ``Rule`` objects, and compare rules by meaning.

iptables-save doesn't print a rule the way it was written: it adds prefix lengths to IPs, reorders
matches, rounds probabilities to multiples of 2^-31 and spells out defaults. To compare rules, use
``canonical`` or ``equal`` rather than their text.

Only the matches and targets that onenth writes are understood. Any other causes a ``ParseError``.
"""

from __future__ import annotations

import functools
import itertools
import re
from typing import TYPE_CHECKING

from agent.errors import ParseError
from agent.modes.iptables.syntax.probability import denominator
from agent.modes.iptables.syntax.rule import (
    AddressType,
    Comment,
    ConntrackState,
    Destination,
    DestinationPort,
    DestinationPorts,
    Dnat,
    InInterface,
    Jump,
    Mark,
    Masquerade,
    Match,
    Nfacct,
    Nth,
    Protocol,
    Recent,
    Rule,
    SetMark,
    Source,
    Statistic,
    Target,
)
from agent.modes.iptables.syntax.tokenizer import MAX_QUOTED, integer, tokens
from agent.state.addresses import canonical_addresses
from agent.text import truncate

if TYPE_CHECKING:
    from collections.abc import Sequence

#: The order of matches in a canonical rule. ``Comment`` and the types listed after it can appear
#: more than once in a rule. Such repeated matches are sorted by their text.
_KINDS: tuple[type[Match], ...] = (
    *(Protocol, Source, Destination, DestinationPort, DestinationPorts, InInterface, Recent),
    *(Comment, AddressType, Mark, ConntrackState, Statistic, Nth, Nfacct),
)
_RANKS = {kind: rank for rank, kind in enumerate(_KINDS)}
_FIRST_REPEATABLE = _RANKS[Comment]

#: The options that can follow a match extension without being part of it.
_GENERIC = {"-s", "-d", "-i", "-p", "-m", "-j", "!"}
#: Match extensions whose options each take one argument, and are parsed one at a time.
_EXTENSIONS = {"comment", "tcp", "udp", "sctp", "addrtype", "mark", "conntrack", "nfacct"}
_STATES = ("INVALID", "NEW", "RELATED", "ESTABLISHED", "UNTRACKED", "SNAT", "DNAT")
_PROTOCOLS = {"6": "tcp", "17": "udp", "132": "sctp", "tcp": "tcp", "udp": "udp", "sctp": "sctp"}
_SOURCE_HOST = re.compile(r"(-s [0-9.]+)/32|(-s [0-9a-f:]+)/128")
_FULL_MASKS = {"", "255.255.255.255", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"}
_DEFAULT_REJECTS = {"icmp-port-unreachable", "icmp6-port-unreachable"}


def parse_rule(text: str) -> Rule:
    """Parse a rule that has no ``-A CHAIN`` prefix, such as ``-d 10.0.0.1/32 -j DROP``.

    Raises:
        ParseError: The rule is malformed, or has a part that onenth never writes.
    """
    words = tokens(text)
    try:
        return _parse_words(words)
    except IndexError:
        raise ParseError(
            f"the rule is incomplete after {words[-1]!r}: {truncate(text, MAX_QUOTED)}"
        ) from None
    except ParseError as error:
        raise ParseError(f"{error}: {truncate(text, MAX_QUOTED)}") from None


def canonical(rule: Rule) -> Rule:
    """Return the rule with its matches in a standard order, so equivalent rules compare equal."""
    if len(rule.matches) < 2:
        return rule
    return Rule(tuple(sorted(rule.matches, key=_sort_key)), rule.target)


def _sort_key(match: Match) -> tuple[int, str]:
    rank = _RANKS[type(match)]
    return (rank, str(match)) if rank >= _FIRST_REPEATABLE else (rank, "")


def parse_canonical(text: str) -> Rule | None:
    """Parse a rule and sort its matches, or return None if onenth couldn't have written it."""
    try:
        return canonical(parse_rule(text))
    except ParseError:
        return None


def equal(written: Sequence[str], printed: Sequence[str]) -> bool:
    """Return whether two lists of rules have the same meaning, in the same order."""
    return len(written) == len(printed) and (
        written is printed or all(map(_is_same_rule, written, printed))
    )


def _is_same_rule(text: str, other: str) -> bool:
    # Parsing is slow, so if the targets are identical, first compare just the text before "-j".
    # That text is usually cheap to check. A lone source IP ("-s 10.0.0.1" vs. "-s 10.0.0.1/32")
    # only needs a regex, and text that many rules share hits the cache of ``_is_equivalent``.
    matches, _, target = text.partition(" -j ")
    other_matches, _, other_target = other.partition(" -j ")
    if target and target == other_target:
        host = _SOURCE_HOST.fullmatch(other_matches)
        if (host and matches in host.groups()) or _is_equivalent(matches, other_matches):
            return True
    return _is_equivalent(text, other)


@functools.lru_cache(maxsize=1024)
def _is_equivalent(text: str, other: str) -> bool:
    if text == other:
        return True
    rule = parse_canonical(text)
    return rule is not None and rule == parse_canonical(other)


# Matches ---------------------------------------------------------------------------------


def _parse_words(words: list[str]) -> Rule:
    """Parse a tokenized rule. Raises IndexError if the rule ends prematurely."""
    matches: list[Match] = []
    position = 0
    while position < len(words):
        negated = words[position] == "!"
        name, value = words[position + negated], words[position + negated + 1]
        position += negated + 2
        if name == "-j":
            return Rule(tuple(matches), _parse_target(value, words[position:]))
        if name != "-m":
            matches.append(_parse_match(name, value, negated=negated))
        elif value not in _EXTENSIONS:
            options = list(itertools.takewhile(lambda word: word not in _GENERIC, words[position:]))
            position += len(options)
            matches.append(_parse_extension(value, options))
    return Rule(tuple(matches), None)


def _parse_match(option: str, value: str, *, negated: bool) -> Match:  # noqa: C901  a flat switch
    match: Match | None = None
    if option == "--comment" and not negated:
        match = Comment(value)
    elif option == "-s":
        match = Source(_normalize_cidr(value), negated)
    elif option == "-d":
        match = Destination(_normalize_cidr(value), negated)
    elif option == "-i":
        match = InInterface(value, negated)
    elif option == "--mark":
        mark, _, mask = value.partition("/")
        match = Mark(integer(mark), negated) if mask and integer(mask) == integer(mark) else None
    elif option == "--ctstate":
        states = value.split(",")
        order = [*(state for state in _STATES if state in states), *states]
        match = ConntrackState(",".join(dict.fromkeys(order)), negated)
    elif option == "--dport" and not negated:
        match = _parse_ports(*value.partition(":"))
    elif option == "-p" and not negated and value in _PROTOCOLS:
        match = Protocol(_PROTOCOLS[value])
    elif option == "--nfacct-name" and not negated:
        match = Nfacct(value)
    elif option in {"--src-type", "--dst-type"} and not negated:
        match = AddressType(option[2:5], value)

    if match is None:
        raise ParseError(f"unsupported match {option}")
    return match


def _parse_ports(first: str, colon: str, last: str) -> Match | None:
    if not first.isdecimal() or (colon and not last.isdecimal()):
        return None
    return DestinationPorts(int(first), int(last)) if colon else DestinationPort(int(first))


def _normalize_cidr(cidr: str) -> str:
    """Normalize an IP or CIDR, dropping the mask if it covers a single host (/32 or /128)."""
    if ":" not in cidr:
        return cidr.removesuffix("/32").removesuffix("/255.255.255.255")
    return canonical_addresses(cidr).removesuffix("/128")


def _parse_extension(name: str, options: list[str]) -> Match:
    """Parse ``-m NAME OPTION...``. Only our uses of ``statistic`` and ``recent`` are recognized."""
    match name, options:
        case "statistic", ["--mode", "random", "--probability", probability]:
            if one_in := denominator(probability):
                return Statistic(one_in)
        case "statistic", ["--mode", "nth", "--every", every, "--packet", packet]:
            if every.isdecimal() and packet.isdecimal() and int(packet) < int(every):
                return Nth(int(every))
        case "recent", _:
            named = {"--name", "--seconds", "--mask"}
            values = {key: value for key, value in itertools.pairwise(options) if key in named}
            flags = {*options} - {*values, *values.values(), "--rsource"}
            list_name = values.get("--name", "DEFAULT")
            seconds = values.get("--seconds", "")
            if values.get("--mask", "") not in _FULL_MASKS:
                pass
            elif flags == {"--set"} and not seconds:
                return Recent(list_name)
            elif flags == {"--rcheck", "--reap"} and seconds.isdecimal():
                return Recent(list_name, int(seconds))
    raise ParseError(f"unsupported match -m {name}")


# Targets ---------------------------------------------------------------------------------


def _parse_target(name: str, options: list[str]) -> Target:
    match name, options:
        case "MASQUERADE", [] | ["--random-fully"]:
            return Masquerade(random_fully=bool(options))
        case _, []:
            return Jump(name)
        case "REJECT", ["--reject-with", kind] if kind in _DEFAULT_REJECTS:
            return Jump(name)
        case "DNAT", ["--to-destination", destination]:
            address, bracket, port = destination.removeprefix("[").partition("]")
            return Dnat(f"[{_normalize_cidr(address)}]{port}" if bracket else destination)
        case "MARK", [("--or-mark" | "--xor-mark") as operation, mark]:
            return SetMark(operation[2:-5], integer(mark))
        case "MARK", ["--set-xmark", value]:
            mark, _, mask = value.partition("/")
            # iptables-save prints "--or-mark M" as "--set-xmark M/M", and "--xor-mark M" as "M/0".
            if mask and integer(mask) in {0, integer(mark)}:
                return SetMark("or" if integer(mask) else "xor", integer(mark))
    raise ParseError(f"unsupported target {name}")
