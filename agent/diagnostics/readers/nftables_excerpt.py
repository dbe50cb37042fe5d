"""Read single chains and elements of an nftables table over netlink, and spell them like nft.

Even to list one chain, the nft command loads every set in the table, and starts over if anyone
commits in the meantime. That takes time in proportion to the square of their number, and session
affinity needs a set for each endpoint. These requests only cost as much as what they return.

Failed requests raise KernelError. The attributes are defined in ``linux/netfilter/nf_tables.h``.
"""

import ipaddress
import itertools
import re
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping

from agent.addresses import PROTOCOL_NAMES, Family, bracketed, canonical_addresses
from agent.linux import nftables_netlink
from agent.linux.netlink import FAMILIES, NetlinkSocket, decode_string
from agent.linux.nftables_netlink import Expression, decode_constant, decode_verdict

_IMMEDIATE_DATA = 2
_COUNTER_BYTES = 1
_COUNTER_PACKETS = 2
_NUMGEN_MODULUS = 2
_NUMGEN_TYPE = 3
_NUMGEN_OFFSET = 4
_HASH_MODULUS = 4
_HASH_SEED = 5
_LOOKUP_SET = 1
_LOOKUP_RESULT = 3
_LOOKUP_FLAGS = 5
_PAYLOAD_RESULT = 1
_PAYLOAD_BASE = 2
_PAYLOAD_OFFSET = 3
_META_KEY = 2
_META_SOURCE = 3
_BITWISE_MASK = 4
_BITWISE_XOR = 5
_CMP_OPERATOR = 2
_CMP_DATA = 3
_FIB_FLAGS = 3
_RTN_LOCAL = 2
_DYNSET_SET = 1
_DYNSET_TIMEOUT = 6

#: The header fields that our rules read, by base (network or transport header) and offset.
_FIELDS = {
    Family.V4: {(1, 12): "ip saddr", (1, 16): "ip daddr", (2, 2): "th dport"},
    Family.V6: {(1, 8): "ip6 saddr", (1, 24): "ip6 daddr", (2, 2): "th dport"},
}
_META_KEYS = {3: "meta mark", 6: "iifname", 16: "meta l4proto"}
_FIB_LOOKUPS = {1: "fib saddr type", 2: "fib daddr type"}
_OPERATORS = {0: "", 1: "!= ", 2: "< ", 3: "<= ", 4: "> ", 5: ">= "}
#: nft adds a match for the protocol before it reads a port, and leaves it out when printing.
_IMPLIED_PROTOCOL = re.compile(r"meta l4proto (\w+) (.*)th dport")
#: The port that follows the IP in a concatenation, padded to four bytes.
_PORT = struct.Struct(">H2x")


def ip_set(family: Family, table: str, name: str) -> set[str]:
    """Return the elements of a set of IPs."""
    return {_ip(family, key) for key in nftables_netlink.set_keys(family, table, name)}


def verdict_map(family: Family, table: str, name: str) -> dict[str, str]:
    """Read a map from ``[IP .] PROTOCOL . PORT``, with a comment, to a verdict, in nft's order."""
    by_key = {each.key: each for each in nftables_netlink.read_elements(family, table, name)}
    result = {}
    for key, element in sorted(by_key.items()):
        protocol, ip, port = nftables_netlink.decode_address(family, key)
        address = f"{ip} . " if ip else ""
        result[f'{address}{protocol} . {port} comment "{element.comment}"'] = element.verdict
    return result


def endpoints(
    family: Family, table: str, name: str, keys: Mapping[bytes, str]
) -> Iterator[tuple[str, str]]:
    """Yield ``(key, "IP . PORT")`` for those of ``keys`` that an endpoint map has.

    ``keys`` maps each key from the kernel's format to nft's.
    """
    with NetlinkSocket() as channel:
        elements = nftables_netlink.find_elements(channel, family, table, name, keys)
    for element in elements:
        data = element.value
        ip = data[: -_PORT.size]
        (port,) = _PORT.unpack_from(data, len(ip))
        yield keys[element.key], f"{_ip(family, ip)} . {port}"


def rules(family: Family, table: str, chain: str) -> list[str]:
    """Return the rules of a Service's chain. Other kinds of expression appear as ``[name]``."""
    found = nftables_netlink.rule_expressions(family, table, chain)
    texts = (" ".join(_statements(family, table, rule)) for rule in found)
    return [_IMPLIED_PROTOCOL.sub(r"\2\1 dport", text) for text in texts]


def _statements(family: Family, table: str, expressions: Iterable[Expression]) -> Iterator[str]:
    """Yield a rule's statements. Each consumes the operands that were loaded since the last one."""
    operands: list[str] = []
    mask = b""
    for name, data in expressions:
        loaded = " . ".join(operands)
        if operand := _operand(family, name, data):
            operands.append(operand)
        elif name == "hash":
            modulus, seed = _number(data[_HASH_MODULUS]), _number(data.get(_HASH_SEED, b""))
            operands = [f"jhash {loaded} mod {modulus} seed {seed:#x}"]
        elif name == "bitwise" and loaded == "meta mark":
            bits = int.from_bytes(decode_constant(data.get(_BITWISE_XOR, b"")), sys.byteorder)
            operands = [f"meta mark | {bits:#010x}"]
        elif name == "bitwise":
            mask = decode_constant(data.get(_BITWISE_MASK, b""))
        elif name == "lookup" and _LOOKUP_RESULT in data:
            operands = [f"{loaded} map @{decode_string(data[_LOOKUP_SET])}"]
        elif name == "cmp":
            constant = _constant(family, loaded, decode_constant(data[_CMP_DATA]), mask)
            yield f"{loaded} {_OPERATORS[_number(data[_CMP_OPERATOR])]}{constant}"
            operands, mask = [], b""
        else:
            yield _statement(family, table, (name, data), loaded)
            operands, mask = [], b""
    yield from operands  # a lookup in a verdict map


def _operand(family: Family, name: str, data: Mapping[int, bytes]) -> str:
    """Return what an expression loads into a register, or "" if it does something else."""
    match name:
        case "payload" if _PAYLOAD_RESULT in data:
            place = _number(data[_PAYLOAD_BASE]), _number(data[_PAYLOAD_OFFSET])
            return _FIELDS[family].get(place, "[payload]")
        case "meta" if _META_SOURCE not in data:
            return _META_KEYS.get(_number(data[_META_KEY]), "[meta]")
        case "fib":
            return _FIB_LOOKUPS.get(_number(data[_FIB_FLAGS]), "[fib]")
        case "numgen":
            kind = "random" if _number(data[_NUMGEN_TYPE]) else "inc"
            text = f"numgen {kind} mod {_number(data[_NUMGEN_MODULUS])}"
            offset = _number(data[_NUMGEN_OFFSET])
            return f"{text} offset {offset}" if offset else text
        case "immediate" if constant := decode_constant(data[_IMMEDIATE_DATA]):
            return _constant(family, "", constant, b"")
    return ""


def _statement(family: Family, table: str, expression: Expression, loaded: str) -> str:
    name, data = expression
    text = f"[{name}]"
    match name:
        case "meta":
            text = f"{_META_KEYS.get(_number(data[_META_KEY]), '[meta]')} set {loaded}"
        case "lookup":
            negation = _OPERATORS[_number(data.get(_LOOKUP_FLAGS, b""))]
            text = f"{loaded} {negation}{_set(family, table, decode_string(data[_LOOKUP_SET]))}"
        case "dynset":
            timeout = f"timeout {_number(data[_DYNSET_TIMEOUT]) // 1000}s"
            text = f"update @{decode_string(data[_DYNSET_SET])} {{ {loaded} {timeout} }}"
        case "counter":
            packets, size = _number(data[_COUNTER_PACKETS]), _number(data[_COUNTER_BYTES])
            text = f"counter packets {packets} bytes {size}"
        case "immediate":
            text = decode_verdict(data[_IMMEDIATE_DATA])
        case "nat" if " map @" in loaded:
            text = f"dnat {family.nft_name} to {loaded}"
        case "nat":
            ip, _, port = loaded.partition(" . ")
            text = f"dnat to {bracketed(ip)}:{port}"
    return text


def _constant(family: Family, operand: str, value: bytes, mask: bytes) -> str:
    """Spell a value that is compared with ``operand``, or else a DNAT's IP or port."""
    size = 4 if family is Family.V4 else 16
    if operand == "meta l4proto":
        return PROTOCOL_NAMES.get(value[0], str(value[0]))
    if operand == "iifname":  # a prefix has no terminator
        return f'"{decode_string(value)}{"*" if value[-1] else ""}"'
    if operand.startswith("fib") and int.from_bytes(value, sys.byteorder) == _RTN_LOCAL:
        return "local"
    if operand.startswith(f"{family.nft_name} ") or (not operand and len(value) == size):
        # For a prefix of whole bytes, nft loads only those instead of applying a mask.
        prefix = _number(mask).bit_count() if mask else 8 * len(value)
        ip = _ip(family, value[:size].ljust(size, b"\0"))
        return ip if prefix == 8 * size else f"{ip}/{prefix}"
    return str(int.from_bytes(value, "big" if len(value) == 2 else sys.byteorder))


def _set(family: Family, table: str, name: str) -> str:
    """Return ``@name``, or the elements of an anonymous set of IPs or CIDRs."""
    if not name.startswith("__"):
        return f"@{name}"
    # An interval is stored as its first IP, and an element with a flag for the IP after its last.
    elements = nftables_netlink.read_elements(family, table, name)
    keys = sorted({(each.key, not each.ends_interval) for each in elements})
    is_intervals = not all(is_start for _, is_start in keys)
    networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
    for (key, is_start), (end, _) in itertools.pairwise([*keys, (b"", False)]):
        if is_start and len(key) in {4, 16}:
            first = last = ipaddress.ip_address(key)
            if is_intervals:
                last = type(first)((_number(end) - 1) % (1 << first.max_prefixlen))
            networks += ipaddress.summarize_address_range(first, last)
    return f"{{ {', '.join(map(str, networks))} }}"


def _number(data: bytes) -> int:
    return int.from_bytes(data, "big")


def _ip(family: Family, packed: bytes) -> str:
    return canonical_addresses(socket.inet_ntop(FAMILIES[family], packed))
