"""Evaluate nftables expressions against a simulated packet.

None represents an unknown value: one that can't be derived from the rules, the packet, or the
node's addresses and routes.
"""

from __future__ import annotations

import functools
import operator
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.nftables.elements import FLAGS, Value, fields_of, interval, is_in, number
from agent.diagnostics.nftables.jhash import hash_slot
from agent.diagnostics.nftables.rule import (
    AnonymousSet,
    BinaryOperation,
    Concatenation,
    ConntrackKey,
    MapLookup,
    MetaKey,
    Payload,
    Prefix,
    RandomNumber,
    Range,
    RouteLookup,
    SetReference,
    UnknownExpression,
)
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.diagnostics.nftables.elements import Interval, Sets
    from agent.diagnostics.nftables.rule import Comparison, Expression
    from agent.diagnostics.trace.packet import PacketAtHook

#: The ``ct status`` bits that DNAT and SNAT set. Bit 8 is ``IPS_DST_NAT_DONE`` and bit 7 is
#: ``IPS_SRC_NAT_DONE`` (``linux/netfilter/nf_conntrack_common.h``).
_DNAT_STATUS = FLAGS["dnat"] | 1 << 8
_SNAT_STATUS = FLAGS["snat"] | 1 << 7
#: The kernel only allows shifts by fewer than this many bits (``nft_bitwise_init_shift``).
_WORD_BITS = 32
_RELATIONAL_OPERATORS: dict[str, Callable[[int, int], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_BITWISE_OPERATORS: dict[str, Callable[[int, int], int]] = {
    "&": operator.and_,
    "|": operator.or_,
    "^": operator.xor,
    "<<": operator.lshift,
    ">>": operator.rshift,
}


class MissingFieldError(Exception):
    """The rule doesn't match, because the packet has no such field or a map lookup missed."""


class Evaluation(NamedTuple):
    """The context in which an expression is evaluated.

    Attributes:
        sets: The sets and maps of the rule's table.
        selected: The number that ``numgen`` and hash expressions yield, before their ``offset`` is
            added. To simulate a random choice, the caller tries each possible number in turn.
    """

    packet: PacketAtHook
    sets: Sets
    selected: int = 0


def random_numbers(*expressions: Expression | None) -> list[RandomNumber]:
    """Find the ``numgen``, ``jhash`` and ``symhash`` expressions, including nested ones."""
    numbers = []
    for expression in expressions:
        match expression:
            case RandomNumber():
                numbers.append(expression)
            case Concatenation(parts) | BinaryOperation(_, parts):
                numbers += random_numbers(*parts)
            case MapLookup(key):
                numbers += random_numbers(key)
    return numbers


def random_size(*expressions: Expression | None) -> int:
    """Return the largest ``numgen`` or hash modulus in the expressions, or 1 if there is none."""
    return max((found.modulus for found in random_numbers(*expressions)), default=1)


def source_hash(expression: RandomNumber, at_hook: PacketAtHook) -> int | None:
    """Compute ``jhash ip saddr mod N`` for the packet, ignoring any ``offset`` clause.

    Returns None if the result can't be predicted:

    - The source IP is unknown, or is only an example that stands for any client.
    - The rule has no fixed seed.
    - The expression hashes something other than the source IP.
    """
    family = at_hook.packet.family
    source = Payload(family.nft_name, "saddr")
    if at_hook.packet.is_example or expression.seed is None or expression.hashed != source:
        return None
    address = _payload(source, at_hook)
    value = number(address) if isinstance(address, str) else None
    if not isinstance(value, int):
        return None
    data = value.to_bytes(family.host_bits // 8)
    return hash_slot(data, seed=expression.seed, modulus=expression.modulus)


def values(expression: Expression, evaluation: Evaluation) -> tuple[Value, ...]:
    """Evaluate an expression to a tuple with one value per concatenated field.

    IP addresses, and known flag and protocol names, are converted to integers.

    Raises:
        MissingFieldError: The packet has no such field, or a map lookup missed.
    """
    match expression:
        case int() | str():
            first, _ = interval(expression)
            return (first,)
        case Concatenation(parts):
            return tuple(value for part in parts for value in values(part, evaluation))
        case MapLookup():
            return _look_up(expression, evaluation)
    value = _single_value(expression, evaluation)
    return (number(value) if isinstance(value, str) else value,)


def compare(comparison: Comparison, evaluation: Evaluation) -> bool | None:
    """Return whether the packet satisfies a match, or None if that can't be determined.

    Raises:
        MissingFieldError: The packet has no such field, or a map lookup missed.
    """
    if _is_avoided_source(comparison, evaluation.packet):
        return comparison.operator == "!="
    result = _compare_without_negation(comparison, evaluation)
    right = comparison.right
    if result is None and comparison.left == MetaKey("iifname") and isinstance(right, str):
        result = evaluation.packet.packet.matches_unknown_interface(right.replace("*", "+"))
    if result is not None and comparison.operator in {"!=", "!"}:
        return not result
    return result


def describe(expression: Expression) -> str:
    """Return the name of an expression, such as ``tcp sport`` or ``ct mark``."""
    match expression:
        case Payload(protocol, field):
            return f"{protocol} {field}"
        case MetaKey(key):
            return f"meta {key}"
        case ConntrackKey(key):
            return f"ct {key}"
        case Concatenation(parts):
            return " . ".join(map(describe, parts))
        case RandomNumber(name) | UnknownExpression(name) | BinaryOperation(name):
            return name
    names: dict[type, str] = {RouteLookup: "fib", MapLookup: "map"}
    return names.get(type(expression), str(expression))


def _compare_without_negation(comparison: Comparison, evaluation: Evaluation) -> bool | None:
    """Evaluate a match, ignoring any negation: ``!=`` is treated as ``==``."""
    left = values(comparison.left, evaluation)
    right = comparison.right
    if isinstance(right, SetReference | AnonymousSet):
        return evaluation.sets.elements(right).contains(left)
    if isinstance(right, bool):  # "fib ... exists" or "fib ... missing"
        return None if left[0] is None else bool(left[0]) is right
    if left[0] is False and right == "0":  # "fib ... oif 0" means "fib ... oif missing"
        return True
    if comparison.operator in {"==", "!="}:
        return is_in(left, tuple(_interval(field, evaluation) for field in fields_of(right)))

    value = left[0]
    limit = values(right, evaluation)[0]
    if not (isinstance(value, int) and isinstance(limit, int)):
        return None
    return _RELATIONAL_OPERATORS.get(comparison.operator, _has_flag)(value, limit)


def _is_avoided_source(comparison: Comparison, at_hook: PacketAtHook) -> bool:
    """Return whether the source IP is known to be outside the CIDR that a ``saddr`` match tests.

    This applies to packets whose source is given only by exclusion, such as "any IP outside
    10.244.0.0/16" (see ``Packet.source_avoids``).
    """
    match comparison.left, comparison.right:
        case Payload(field="saddr"), Prefix(cidr) if comparison.operator in {"==", "!="}:
            is_translated = at_hook.state.masqueraded or at_hook.state.source
            return not is_translated and at_hook.packet.avoids_sources(cidr)
    return False


def _interval(expression: Expression, evaluation: Evaluation) -> Interval:
    """Return the lowest and highest values that a match's right-hand side accepts."""
    if isinstance(expression, Range | Prefix | str):  # a string may be a wildcard, like eth*
        return interval(expression)
    value = values(expression, evaluation)[0]
    return value, value


def _has_flag(value: int, flags: int) -> bool:
    return bool(value & flags)


# Expressions -------------------------------------------------------------------------------


def _look_up(lookup: MapLookup, evaluation: Evaluation) -> tuple[Value, ...]:
    key = values(lookup.key, evaluation)
    result = next(evaluation.sets.elements(lookup.map).find(key), None)
    if result is None:
        raise MissingFieldError
    if not result.is_certain or result.element.data is None:
        return (None,)
    return values(result.element.data, evaluation)


def _single_value(expression: Expression, evaluation: Evaluation) -> Value:
    value: Value = None
    match expression:
        case Payload():
            value = _payload(expression, evaluation.packet)
        case MetaKey(key):
            value = _meta(key, evaluation.packet)
        case ConntrackKey():
            value = _conntrack_value(expression, evaluation.packet)
        case RouteLookup():
            value = _route(expression, evaluation.packet)
        case RandomNumber(offset=offset):
            value = offset + evaluation.selected
        case BinaryOperation():
            value = _bitwise_value(expression, evaluation)
    return value


def _payload(payload: Payload, at_hook: PacketAtHook) -> Value:
    packet = at_hook.packet
    state = at_hook.state
    if payload.protocol == packet.family.nft_name:
        is_source_unknown = state.masqueraded or state.source or packet.source_avoids is not None
        fields: dict[str, Value] = {
            "saddr": None if is_source_unknown else packet.source,
            "daddr": state.destination,
            "protocol": packet.protocol,
            "nexthdr": packet.protocol,
            "frag-off": 0,
        }
        return fields.get(payload.field)
    if payload.protocol not in {"th", packet.protocol, "ether", "vlan"}:
        raise MissingFieldError
    if payload.field == "flags":
        return FLAGS["syn"]
    return state.port if payload.field == "dport" else None


def _meta(key: str, at_hook: PacketAtHook) -> Value:
    family = at_hook.packet.family
    fields: dict[str, Value] = {
        "mark": at_hook.state.mark,
        "l4proto": at_hook.packet.protocol,
        "nfproto": "ipv4" if family is Family.V4 else "ipv6",
        "protocol": family.nft_name,
        "iif": at_hook.incoming,
        "iifname": at_hook.incoming,
        "oif": at_hook.outgoing,
        "oifname": at_hook.outgoing,
    }
    return fields.get(key)


def _conntrack_value(wanted: ConntrackKey, at_hook: PacketAtHook) -> Value:
    packet = at_hook.packet
    state = at_hook.state
    if wanted.key == "state":
        if not at_hook.has_connection:
            return FLAGS["invalid"]
        return FLAGS["new" if state.tracked else "untracked"]

    if not (at_hook.has_connection and state.tracked):
        raise MissingFieldError
    if wanted.direction != "original":
        return None

    status = 0
    if state.endpoint:
        status |= _DNAT_STATUS
    if state.masqueraded or state.source:
        status |= _SNAT_STATUS
    ip = packet.family.nft_name
    fields: dict[str, Value] = {
        "status": status,
        "mark": None if state.has_connection_mark else 0,
        "direction": "original",
        "protocol": packet.protocol,
        "proto-dst": packet.port,
        f"{ip} saddr": packet.source if packet.source_avoids is None else None,
        f"{ip} daddr": packet.destination,
    }
    return fields.get(wanted.key)


def _route(lookup: RouteLookup, at_hook: PacketAtHook) -> Value:
    """Evaluate a ``fib`` expression to an address type (``local`` or ``unicast``) or an interface.

    Returns False if the lookup is restricted to the incoming interface and the route uses a
    different one, as in a failed reverse path check. Returns None if the result is unknown.
    """
    state = at_hook.state
    uses_source = "saddr" in lookup.flags
    if uses_source and (state.masqueraded or state.source):
        return "local" if state.masqueraded and lookup.result == "type" else None
    address = at_hook.packet.source if uses_source else state.destination
    uses_interface = "iif" in lookup.flags
    if lookup.result == "type":
        if not at_hook.host.is_local(address):
            return "unicast"
        return None if uses_interface else "local"

    interface = at_hook.host.route(address)
    if not uses_interface or interface is None or at_hook.incoming is None:
        return interface
    return interface if interface == at_hook.incoming else False


def _bitwise_value(operation: BinaryOperation, evaluation: Evaluation) -> Value:
    operands = [values(operand, evaluation)[0] for operand in operation.operands]
    numbers = [operand for operand in operands if isinstance(operand, int)]
    if len(numbers) < len(operands):
        return None
    if operation.operator in {"<<", ">>"} and not all(0 <= n < _WORD_BITS for n in numbers[1:]):
        return None  # the kernel rejects rules with an out-of-range shift
    return functools.reduce(_BITWISE_OPERATORS[operation.operator], numbers)
