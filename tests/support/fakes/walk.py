"""Trace a connection's first packet through the in-memory iptables rules of a ``FakeKernel``.

Every random branch is followed, which gives the exact probability of each outcome.

An incoming packet traverses nat PREROUTING, then filter FORWARD or INPUT. A locally generated
packet traverses nat OUTPUT and filter OUTPUT. Clients are assumed to be new, so session affinity
checks never match and the endpoint is always selected at random.
"""

import dataclasses
import ipaddress
from collections.abc import Iterator
from fractions import Fraction

from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.kernel_rule import KernelRule, Match

REFUSED, DROPPED, UNTRANSLATED = "refused", "dropped", "untranslated"
MAX_DEPTH = 20


@dataclasses.dataclass(frozen=True)
class Packet:
    """The first packet of a connection.

    Attributes:
        protocol: ``tcp``, ``udp`` or ``sctp``.
        interface: The incoming interface, or an empty string if the node itself sent the packet.
        node_ips: The IPs that are local to the node.
        marked: Whether a MARK rule has matched the packet. The mark's value isn't tracked.
    """

    destination: str
    port: int
    source: str = "198.51.100.77"
    protocol: str = "tcp"
    interface: str = "eth0"
    node_ips: frozenset[str] = frozenset({"192.0.2.2"})
    marked: bool = False


def outcome_probabilities(kernel: FakeKernel, packet: Packet) -> dict[str, Fraction]:
    """Map each possible outcome for the packet to its probability.

    An outcome is ``to IP:PORT`` (the DNAT destination), ``refused``, ``dropped``, or
    ``untranslated`` (accepted without DNAT).
    """
    hook = "PREROUTING" if packet.interface else "OUTPUT"
    outcomes: dict[str, Fraction] = {}
    for chance, nat_verdict, after in _walk(kernel, "nat", hook, packet, 0):
        outcome = _filter(kernel, nat_verdict, after)
        outcomes[outcome] = outcomes.get(outcome, Fraction(0)) + chance
    return outcomes


def _filter(kernel: FakeKernel, nat_verdict: str, packet: Packet) -> str:
    """Run a packet that has left the nat table through the filter table, and return its outcome."""
    if packet.interface:
        hook = "INPUT" if packet.destination in packet.node_ips else "FORWARD"
    else:
        hook = "OUTPUT"
    ((chance, verdict, _),) = _walk(kernel, "filter", hook, packet, 0)
    if chance != 1:
        raise AssertionError(f"the filter table has a random verdict for {packet}")
    if verdict in {"REJECT", "DROP"}:
        return REFUSED if verdict == "REJECT" else DROPPED
    return nat_verdict if nat_verdict.startswith("to ") else UNTRANSLATED


def _walk(
    kernel: FakeKernel, table: str, chain: str, packet: Packet, depth: int
) -> Iterator[tuple[Fraction, str, Packet]]:
    """Yield ``(probability, verdict, resulting packet)`` for each path through a chain.

    The verdict is empty if the packet falls off the end of the chain.
    """
    if depth > MAX_DEPTH:
        raise AssertionError(f"jump loop through {chain}")
    branches = [(Fraction(1), packet)]
    for rule in kernel.rules(table)[chain]:
        continuing: list[tuple[Fraction, Packet]] = []
        for chance, current in branches:
            matching = _rule_probability(rule, current)
            if matching < 1:
                continuing.append((chance * (1 - matching), current))
            if matching > 0:
                for share, verdict, after in _apply_target(kernel, table, rule, current, depth):
                    if verdict:
                        yield chance * matching * share, verdict, after
                    else:
                        continuing.append((chance * matching * share, after))
        branches = continuing
    for chance, current in branches:
        yield chance, "", current


def _apply_target(
    kernel: FakeKernel, table: str, rule: KernelRule, packet: Packet, depth: int
) -> Iterator[tuple[Fraction, str, Packet]]:
    """Apply a matching rule's target, and yield the results in the same form as ``_walk``."""
    target = rule.target
    if target in kernel.rules(table):
        for chance, verdict, after in _walk(kernel, table, target, packet, depth + 1):
            yield chance, "" if verdict == "RETURN" else verdict, after
    elif target == "DNAT":
        ip, _, port = rule.target_options.rpartition(" ")[2].rpartition(":")
        new = dataclasses.replace(packet, destination=ip.strip("[]"), port=int(port))
        yield Fraction(1), f"to {ip}:{port}", new
    elif target == "MARK":
        yield Fraction(1), "", dataclasses.replace(packet, marked=True)
    else:
        yield Fraction(1), target, packet


def _rule_probability(rule: KernelRule, packet: Packet) -> Fraction:
    """Return the probability that the rule matches."""
    for pair, address in ((rule.source, packet.source), (rule.destination, packet.destination)):
        if pair is not None and (ipaddress.ip_address(address) in pair[0]) == pair[1]:
            return Fraction(0)
    if rule.interface is not None:
        name, negated = rule.interface
        prefix = name.endswith("+") and packet.interface.startswith(name[:-1])
        if (prefix or packet.interface == name) == negated:
            return Fraction(0)
    if rule.protocol is not None and (packet.protocol == rule.protocol[0]) == rule.protocol[1]:
        return Fraction(0)
    chance = Fraction(1)
    for match in rule.matches:
        chance *= _match_probability(match, packet)
    return chance


def _match_probability(match: Match, packet: Packet) -> Fraction:
    for option, value in match.options:
        name = option.lstrip("!")
        if name == "--probability":
            return Fraction(value)
        if _holds(name, value, packet) == option.startswith("!"):
            return Fraction(0)
    return Fraction(1)


def _holds(name: str, value: str, packet: Packet) -> bool:  # noqa: PLR0911  one line for each match
    match name:
        case "--dport":
            first, _, last = value.partition(":")
            return int(first) <= packet.port <= int(last or first)
        case "--src-type":
            return packet.source in packet.node_ips
        case "--dst-type":
            return packet.destination in packet.node_ips
        case "--mark":
            return packet.marked
        case "--ctstate":
            return "NEW" in value.split(",")
        case "--ctorigdst":
            return ipaddress.ip_address(packet.destination) in ipaddress.ip_network(value)
        case "--rcheck" | "--ctstatus":
            return False
    return True
