"""Decide whether an iptables rule matches a simulated packet.

Each match evaluates to true, false, a probability, or None for unknown. The result is unknown if we
don't support the match, or if it depends on kernel state that we can't see. Examples are rate
limits, session affinity lists and, when reading a dump, the contents of IP sets.
"""

from __future__ import annotations

import functools
from fractions import Fraction
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.trace.packet import PacketAtHook, SetEntry
from agent.errors import ParseError
from agent.modes.iptables.rules.chain_names import SEP
from agent.modes.iptables.syntax.probability import (
    PROBABILITY_STEPS,
    denominator_from_steps,
    probability_steps,
)
from agent.modes.iptables.syntax.rule import Match, Recent, Rule
from agent.modes.iptables.syntax.tokenizer import integer, tokens
from agent.state.addresses import contains

if TYPE_CHECKING:
    from collections.abc import Callable

#: Maps the protocol numbers and aliases that ``-p`` accepts to canonical names.
_PROTOCOLS = {
    "1": "icmp",
    "6": "tcp",
    "17": "udp",
    "58": "ipv6-icmp",
    "132": "sctp",
    "icmpv6": "ipv6-icmp",
}
_CONNTRACK_STATES = {"NEW", "ESTABLISHED", "RELATED", "INVALID", "UNTRACKED", "SNAT", "DNAT"}
_SUPPORTED_MODULES = {
    *("tcp", "udp", "sctp", "multiport", "state", "mark", "addrtype", "conntrack"),
    *("comment", "statistic", "nfacct", "set"),
}
#: 0 (does not match) to 1 (matches), or None if it is unknown.
Probability = Fraction | int | None


class MatchResult(msgspec.Struct, frozen=True):
    """The conditions under which a rule matches. The defaults mean that it always does.

    Attributes:
        probability: The fraction of packets that pass the rule's ``statistic`` matches.
        unknown: The text of each match that couldn't be evaluated.
        affinity: The rule's session affinity check (``-m recent --rcheck``), if it has one.
    """

    probability: Fraction = Fraction(1)
    unknown: tuple[str, ...] = ()
    affinity: Recent | None = None


def evaluate_rule(rule: Rule, packet: PacketAtHook) -> MatchResult | None:
    """Return the conditions under which a rule matches a packet, or None if it can't match.

    Raises:
        ParseError: A match has an invalid value.
    """
    probability = Fraction(1)
    unknown: list[str] = []
    affinity: Recent | None = None
    for match in rule.matches:
        if isinstance(match, Recent) and (match.name.startswith(SEP) or not match.seconds):
            # A "recent" match with --seconds is the session affinity check. One without is --set,
            # which records the client and always matches.
            affinity = match if match.seconds else affinity
            continue
        result = _evaluate_match(match, packet)
        if result == 0:
            return None
        if result is None:
            unknown.append(match.text())
        elif result != 1:
            probability *= result
    return MatchResult(probability, tuple(unknown), affinity)


def _evaluate_match(match: Match, packet: PacketAtHook) -> Probability:
    """Return the probability that all options of a match hold, or None if unknown.

    One false option makes the result 0, even if others are unknown.
    """
    if match.text().startswith("-m rpfilter"):
        return _reverse_path(match.text().split(), packet)
    options = _parse_options(match)
    total: Probability = 1 if options else None
    for name, is_negated, values in options:
        evaluate = _OPTIONS.get(name)
        result = evaluate(values, packet) if evaluate else None
        if result is not None and is_negated:
            result = 1 - result
        if result == 0:
            return 0
        total = None if result is None or total is None else total * result
    return total


def _reverse_path(words: list[str], packet: PacketAtHook) -> bool | None:
    """Evaluate ``-m rpfilter``, which Calico applies to every packet from a pod.

    The filter passes if any route back to the source uses the incoming interface. We only know the
    best route, so if that route uses a different interface, the result is None (unknown).
    """
    if not packet.incoming or packet.host.route(packet.packet.source) != packet.incoming:
        return None
    return "--invert" not in words


@functools.lru_cache(maxsize=65536)
def _parse_options(match: Match) -> tuple[tuple[str, bool, list[str]], ...]:
    """Split a match into ``(option, is_negated, values)`` tuples. Empty if it is unsupported."""
    options: list[tuple[str, bool, list[str]]] = []
    words = iter(tokens(match.text()))
    is_negated = False
    for word in words:
        if word == "-m":
            if next(words) not in _SUPPORTED_MODULES:
                return ()
        elif word == "--return-nomatch":  # changes the meaning of --match-set
            return ()
        elif word == "--comment":  # free text, which may look like an option
            options.append((word, False, [next(words, "")]))
        elif word == "!":
            is_negated = True
        elif word.startswith("-") and word != "--mode":
            options.append((word, is_negated, []))
            is_negated = False
        elif options:
            options[-1][2].append(word)
    return tuple(options)


# Options -----------------------------------------------------------------------------------


def _always(_values: list[str], _packet: PacketAtHook) -> int:
    return 1


def _protocol(values: list[str], packet: PacketAtHook) -> bool:
    protocol = _PROTOCOLS.get(values[0], values[0])
    return protocol in {"all", "0", packet.packet.protocol}


def _in_any_cidr(cidrs: str, address: str) -> bool:
    try:
        return any(contains(cidr, address) for cidr in cidrs.split(","))
    except ValueError as error:
        raise ParseError(f"{cidrs!r} is not an address or CIDR") from error


def _source(values: list[str], packet: PacketAtHook) -> bool | None:
    if packet.state.masqueraded or packet.state.source:
        return None
    if packet.packet.source_avoids is not None:
        return False if packet.packet.avoids_sources(values[0]) else None
    return _in_any_cidr(values[0], packet.packet.source)


def _ip_set(values: list[str], at_hook: PacketAtHook) -> bool | None:
    """Evaluate ``--match-set NAME src|dst[,dst]``, where ``,dst`` adds the destination port.

    A ``src`` lookup returns None (unknown) if SNAT has replaced the source IP, or if that IP is
    just a placeholder for "any pod" or "any external client". A set may contain some clients and
    not others, so looking up the placeholder would be misleading.
    """
    packet, state = at_hook.packet, at_hook.state
    if at_hook.host.is_in_ip_set is None or len(values) != 2:
        return None
    name, (address_direction, *port_directions) = values[0], values[1].split(",")
    is_any_client = packet.is_example and packet.interface != ""
    if address_direction == "src" and (is_any_client or state.masqueraded or state.source):
        return None
    address = packet.source if address_direction == "src" else state.destination
    port = state.port if port_directions == ["dst"] else 0
    return at_hook.host.is_in_ip_set(name, SetEntry(address, packet.protocol, port))


def _incoming_interface(values: list[str], packet: PacketAtHook) -> bool | None:
    if packet.incoming is None:
        return packet.packet.matches_unknown_interface(values[0])
    return _is_interface(values[0], packet.incoming)


def _is_interface(pattern: str, name: str | None) -> bool | None:
    if name is None:
        return True if pattern == "+" else None
    return name.startswith(pattern[:-1]) if pattern.endswith("+") else pattern == name


def _address_type(types: str, address: str, packet: PacketAtHook) -> bool | None:
    if packet.host.is_local(address):
        return "LOCAL" in types.split(",")
    return False if types == "LOCAL" else None


def _mark(values: list[str], packet: PacketAtHook) -> bool:
    mark, _, mask = values[0].partition("/")
    bits = integer(mask) if mask else 0xFFFFFFFF
    return packet.state.mark & bits == integer(mark)


def _connection_state(values: list[str], packet: PacketAtHook) -> bool | None:
    state = packet.state
    if not packet.has_connection:
        states = {"INVALID"}
    elif state.tracked:
        states = {"NEW"}
    else:
        states = {"UNTRACKED"}
    if state.endpoint:
        states.add("DNAT")
    if state.masqueraded or state.source:
        states.add("SNAT")
    wanted = set(values[0].split(","))
    return not states.isdisjoint(wanted) if wanted <= _CONNTRACK_STATES else None


def _probability(values: list[str], _packet: PacketAtHook) -> Fraction | None:
    return as_fraction(values[-1])


def _every(values: list[str], _packet: PacketAtHook) -> Fraction | None:
    """Treat the round-robin match ``--every N`` as a probability of 1/N.

    The kernel doesn't expose the match's counter, so we can't tell which packet will match next.
    """
    every = integer(values[0]) if values else 0
    return Fraction(1, every) if every > 0 else None


def as_fraction(probability: str) -> Fraction:
    """Convert a ``--probability`` value to a fraction, undoing the kernel's rounding of 1/n.

    For example, ``0.33333333349`` becomes 1/3. Other values are returned as the kernel stores them.
    """
    steps = probability_steps(probability)
    one_in = denominator_from_steps(steps)
    return Fraction(1, one_in) if one_in else Fraction(steps, PROBABILITY_STEPS)


def _contains_port(values: list[str], port: int) -> bool | None:
    """Return whether ``port`` is in a list like ``80,8000:8080``.

    Returns None on reaching a port that is given by name, such as ``http``.
    """
    for part in values[0].split(","):
        first, colon, last = part.partition(":")
        low = first or "0"
        high = first
        if colon:
            high = last or "65535"
        if not (low.isdecimal() and high.isdecimal()):
            return None
        if int(low) <= port <= int(high):
            return True
    return False


def _tcp_flags(values: list[str], _packet: PacketAtHook) -> bool | None:
    """Evaluate ``--tcp-flags MASK FLAGS`` for a new connection, whose packet has only SYN set."""
    if len(values) != 2:
        return None
    mask = values[0].split(",")
    flags = values[1].split(",")
    return ({"SYN"} if "SYN" in mask else {"NONE"}) == set(flags)


_OPTIONS: dict[str, Callable[[list[str], PacketAtHook], Probability]] = {
    "--comment": _always,
    "--nfacct-name": _always,
    "--probability": _probability,
    "--every": _every,
    "--packet": _always,  # only sets the starting offset for --every
    "-p": _protocol,
    "-s": _source,
    "-d": lambda values, packet: _in_any_cidr(values[0], packet.state.destination),
    "-i": _incoming_interface,
    "-o": lambda values, packet: _is_interface(values[0], packet.outgoing),
    "-f": lambda _values, _packet: 0,  # the first packet is not a fragment
    "--dport": lambda values, packet: _contains_port(values, packet.state.port),
    "--dports": lambda values, packet: _contains_port(values, packet.state.port),
    # --ports also matches on the source port, which is unknown, so a miss is inconclusive.
    "--ports": lambda values, p: _contains_port(values, p.state.port) or None,
    "--tcp-flags": _tcp_flags,
    "--syn": _always,
    "--mark": _mark,
    "--match-set": _ip_set,
    "--state": _connection_state,
    "--ctstate": _connection_state,
    "--src-type": lambda values, p: _address_type(values[0], p.packet.source, p),
    "--dst-type": lambda values, p: _address_type(values[0], p.state.destination, p),
    "--ctorigdst": lambda values, packet: _in_any_cidr(values[0], packet.packet.destination),
    "--ctorigsrc": lambda values, packet: _in_any_cidr(values[0], packet.packet.source),
    "--ctorigdstport": lambda values, packet: _contains_port(values, packet.packet.port),
    "--ctproto": _protocol,
    "--ctdir": lambda values, _packet: values[0] == "ORIGINAL",  # replies aren't traced
}
