"""Read single chains and elements of an nftables table over netlink, and spell them like nft.

Whatever it is asked for, the nft command first loads every chain and set in the table, and starts
over if anyone commits in the meantime. These requests only cost as much as what they return.

Failed requests raise KernelError. The attributes are defined in ``linux/netfilter/nf_tables.h``.
"""

import socket
import struct
from typing import TYPE_CHECKING

from agent.addresses import PROTOCOL_NUMBERS, bracketed, canonical_addresses
from agent.linux import nftables_netlink
from agent.linux.netlink import FAMILIES, values
from agent.linux.nftables_netlink import decode_string

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from agent.addresses import Family
    from agent.linux.nftables_netlink import Expression

_ELEMENT_KEY = 1
_ELEMENT_DATA = 2
_ELEMENT_USERDATA = 6
_ELEMENT_EXPRESSION = 7
_DATA_VALUE = 1
_DATA_VERDICT = 2
_VERDICT_CODE = 1
_VERDICT_CHAIN = 2
_IMMEDIATE_DATA = 2
_COUNTER_BYTES = 1
_COUNTER_PACKETS = 2
_NUMGEN_MODULUS = 2
_NUMGEN_TYPE = 3
_NUMGEN_OFFSET = 4
_HASH_MODULUS = 4
_LOOKUP_SET = 1
_LOOKUP_RESULT = 3

_VERDICTS = {0: "drop", 1: "accept", -1: "continue", -3: "jump", -4: "goto", -5: "return"}
_PROTOCOLS = {number: name for name, number in PROTOCOL_NUMBERS.items()}
#: The fields that follow the IP in a concatenation, each padded to four bytes.
_PROTOCOL_AND_PORT = struct.Struct(">B3xH2x")
_PORT = struct.Struct(">H2x")


def ip_set(family: Family, table: str, name: str) -> set[str]:
    """Return the elements of a set of IPs."""
    elements = nftables_netlink.all_elements(family, table, name)
    return {_ip(family, _value(element[_ELEMENT_KEY])) for element in elements}


def verdict_map(family: Family, table: str, name: str) -> dict[str, str]:
    """Read a map from ``[IP .] PROTOCOL . PORT``, with a comment, to a verdict, in nft's order."""
    elements = nftables_netlink.all_elements(family, table, name)
    by_key = {_value(element[_ELEMENT_KEY]): element for element in elements}
    result = {}
    for key, element in sorted(by_key.items()):
        ip = key[: -_PROTOCOL_AND_PORT.size]
        protocol, port = _PROTOCOL_AND_PORT.unpack_from(key, len(ip))
        address = f"{_ip(family, ip)} . " if ip else ""
        comment = nftables_netlink.decode_comment(element.get(_ELEMENT_USERDATA, b""))
        text = f'{address}{_PROTOCOLS.get(protocol)} . {port} comment "{comment}"'
        result[text] = _verdict(element[_ELEMENT_DATA])
    return result


def endpoints(
    family: Family, table: str, name: str, keys: Mapping[bytes, str]
) -> Iterator[tuple[str, str, int]]:
    """Yield ``(key, "IP . PORT", packet count)`` for those of ``keys`` that an endpoint map has.

    ``keys`` maps each key from the kernel's format to nft's.
    """
    for element in nftables_netlink.find_elements(family, table, name, list(keys)):
        data = _value(element[_ELEMENT_DATA])
        ip = data[: -_PORT.size]
        (port,) = _PORT.unpack_from(data, len(ip))
        _, counter = nftables_netlink.decode_expression(element[_ELEMENT_EXPRESSION])
        key = keys[_value(element[_ELEMENT_KEY])]
        yield key, f"{_ip(family, ip)} . {port}", _number(counter[_COUNTER_PACKETS])


def abridged_rules(family: Family, table: str, chain: str) -> list[str]:
    """Return a chain's rules with only the parts that choose, count or lead to an endpoint."""
    rules = nftables_netlink.rule_expressions(family, table, chain)
    return [" ".join(_statements(family, rule)) for rule in rules]


def _statements(family: Family, expressions: Iterable[Expression]) -> Iterator[str]:
    constants = []
    for name, data in expressions:
        match name:
            case "numgen":
                kind = "random" if _number(data[_NUMGEN_TYPE]) else "inc"
                offset = _number(data[_NUMGEN_OFFSET])
                yield f"numgen {kind} mod {_number(data[_NUMGEN_MODULUS])} offset {offset}"
            case "hash":
                yield f"jhash mod {_number(data[_HASH_MODULUS])}"
            case "lookup":
                kind = "map " if _LOOKUP_RESULT in data else ""
                yield f"{kind}@{decode_string(data[_LOOKUP_SET])}"
            case "counter":
                packets, size = _number(data[_COUNTER_PACKETS]), _number(data[_COUNTER_BYTES])
                yield f"counter packets {packets} bytes {size}"
            case "immediate" if constant := _value(data[_IMMEDIATE_DATA]):
                constants.append(constant)
            case "immediate":
                yield _verdict(data[_IMMEDIATE_DATA])
            case "nat" if len(constants) == 2:
                ip, port = constants
                yield f"dnat to {bracketed(_ip(family, ip))}:{_number(port)}"


def _value(data: bytes) -> bytes:
    """Unwrap a constant. The result is empty if ``data`` holds a verdict instead."""
    return values(data, 0).get(_DATA_VALUE, b"")


def _verdict(data: bytes) -> str:
    verdict = values(values(data, 0)[_DATA_VERDICT], 0)
    code = int.from_bytes(verdict[_VERDICT_CODE], "big", signed=True)
    return f"{_VERDICTS.get(code)} {decode_string(verdict.get(_VERDICT_CHAIN, b''))}".rstrip()


def _number(data: bytes) -> int:
    return int.from_bytes(data, "big")


def _ip(family: Family, packed: bytes) -> str:
    return canonical_addresses(socket.inet_ntop(FAMILIES[family], packed))
