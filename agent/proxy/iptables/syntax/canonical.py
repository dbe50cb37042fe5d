"""Compare iptables rules by meaning.

iptables-save doesn't print a rule the way it was written: it adds prefix lengths to IPs, reorders
matches, rounds probabilities to multiples of 2^-31 and spells out defaults. ``canonical`` splits a
rule into its options, and undoes those changes for the options that onenth writes. Any other option
is kept as it is, so a rule that has one never equals one of ours.
"""

import functools
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from agent.addresses import canonical_addresses
from agent.errors import ParseError
from agent.proxy.iptables.syntax.probability import denominator
from agent.proxy.iptables.syntax.tokenizer import tokens

#: An option with its arguments, and with its ``!`` if it is negated: ``("!", "-s", "10.0.0.1")``.
Option = tuple[str, ...]

#: The options that iptables may print although they weren't written, or the other way around.
_DEFAULTS: set[Option] = {
    ("-m", "tcp"),
    ("-m", "udp"),
    ("-m", "sctp"),
    ("--rsource",),
    ("--mask", "255.255.255.255"),
    ("--mask", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),
    ("--reject-with", "icmp-port-unreachable"),
    ("--reject-with", "icmp6-port-unreachable"),
}
_PROTOCOL_NAMES = {"6": "tcp", "17": "udp", "132": "sctp"}
_PROBABILITY = " --probability "
_SOURCE_HOST = re.compile(r"(-s [0-9.]+)/32|(-s [0-9a-f:]+)/128")
#: Captures an option that names a Service, an address or a list, along with any negation.
_PARTICULAR = re.compile(
    r"""\ (?<!--comment\ )(
        --comment\ "[^"\\]*"
      | (?:!\ )?-[sd]\ [0-9.]+(?=/32\b|\ |$)
      | (?:!\ )?-[sd]\ [0-9a-f]*:[0-9a-f:]+(?=/128|\ |$)
      | (?:!\ )?--(?:dport|name)\ \S+
    )(?:/32|/128)?""",
    re.VERBOSE,
)


class CanonicalRule(NamedTuple):
    """A rule in a form that is equal for all of its spellings."""

    matches: tuple[Option, ...]  # sorted
    target: tuple[Option, ...]  # "-j" and the options after it, if the rule has a target


def canonical(text: str) -> CanonicalRule:
    """Parse a rule that has no ``-A CHAIN`` prefix. A malformed one equals only the same text."""
    try:
        options = [_respell(option) for option in _split(tokens(text)) if option not in _DEFAULTS]
    except ValueError:
        return CanonicalRule(((text,),), ())
    names = [option[0] for option in options]
    end = names.index("-j") if "-j" in names else len(options)
    return CanonicalRule(tuple(sorted(options[:end])), tuple(options[end:]))


def equal(written: Sequence[str], printed: Sequence[str]) -> bool:
    """Return whether two lists of rules have the same meaning, in the same order."""
    return len(written) == len(printed) and all(map(_is_same_rule, written, printed, strict=True))


def _is_same_rule(text: str, other: str) -> bool:
    """Compare two rules. Parsing is slow, so first try the shortcuts that prove them the same."""
    if text == other:
        return True
    matches, _, target = text.partition(" -j ")
    other_matches, _, other_target = other.partition(" -j ")
    if target and target == other_target:
        host = _SOURCE_HOST.fullmatch(other_matches)
        if host and matches in host.groups():
            return True
        if _differ_only_by_rounding(matches, other_matches):
            return True
        text, other = matches, other_matches

    # Without its names and addresses, a rule is like thousands of others, and hits the cache.
    if "--name " in text or "--comment " in text or "-d " in text:
        form, values = _generalize(text)
        other_form, other_values = _generalize(other)
        if values == other_values and _is_equivalent(form, other_form):
            return True
    return _is_equivalent(text, other)


def _differ_only_by_rounding(matches: str, other: str) -> bool:
    """Compare a load-balancing rule, of which a large Service has too many for any cache."""
    start, found, probability = matches.rpartition(_PROBABILITY)
    if not (found and other.startswith(start + found)):
        return False
    try:
        return denominator(probability) == denominator(other[len(start + found) :]) != 0
    except ParseError:
        return False


def _generalize(text: str) -> tuple[str, list[str]]:
    """Split a rule into the options that are particular to it, sorted, and all the rest."""
    parts = _PARTICULAR.split(f" {text}")
    return "".join(parts[::2]), sorted(parts[1::2])


@functools.lru_cache(maxsize=1024)
def _is_equivalent(text: str, other: str) -> bool:
    return text == other or canonical(text) == canonical(other)


def _split(words: Sequence[str]) -> list[Option]:
    """Group a rule's words into options. A comment is an argument, whatever it looks like."""
    options: list[Option] = []
    for word in words:
        is_incomplete = options and options[-1] in {("!",), ("--comment",)}
        if not options or (word.startswith(("-", "!")) and not is_incomplete):
            options.append(())
        options[-1] += (word,)
    return options


def _respell(option: Option) -> Option:
    """Return an option in its standard spelling. Raises ValueError if it has a malformed number."""
    match option:
        case ["!", *negated]:
            return "!", *_respell(tuple(negated))
        case ["--or-mark", mark]:
            return "--set-xmark", _normalize_mark(f"{mark}/{mark}")
        case ["--xor-mark", mark]:
            return "--set-xmark", _normalize_mark(f"{mark}/0")
        case [name, argument] if name in _NORMALIZERS:
            return name, _NORMALIZERS[name](argument)
    return option


def _normalize_mark(mark_and_mask: str) -> str:
    return "/".join(hex(int(number, 0)) for number in mark_and_mask.split("/"))


def _normalize_probability(probability: str) -> str:
    one_in = denominator(probability)
    return f"1/{one_in}" if one_in else probability


def _normalize_destination(destination: str) -> str:
    if not destination.startswith("["):
        return destination
    address, _, port = destination[1:].partition("]")
    return f"[{_normalize_cidr(address)}]{port}"


def _normalize_cidr(cidr: str) -> str:
    """Normalize an IP or CIDR, dropping the mask if it covers a single host (/32 or /128)."""
    if ":" not in cidr:
        return cidr.removesuffix("/32").removesuffix("/255.255.255.255")
    return canonical_addresses(cidr).removesuffix("/128")


#: For each option whose argument has several spellings, a function that returns the standard one.
_NORMALIZERS: dict[str, Callable[[str], str]] = {
    "-s": _normalize_cidr,
    "-d": _normalize_cidr,
    "-p": lambda protocol: _PROTOCOL_NAMES.get(protocol, protocol),
    "--ctstate": lambda states: ",".join(sorted(states.split(","))),
    "--probability": _normalize_probability,
    "--packet": lambda _: "0",  # its value is only where round robin starts
    "--mark": _normalize_mark,
    "--set-xmark": _normalize_mark,
    "--to-destination": _normalize_destination,
}
