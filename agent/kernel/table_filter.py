"""A classic BPF socket filter that keeps only the nftables notifications for certain tables.

A netlink datagram can hold messages about several tables, and is accepted if any of them matches.
Classic BPF has no loops, so the check is unrolled, with the X register holding the offset of the
current message. If nothing matches, the program eventually reads past the end of the datagram,
which makes the kernel drop it.

The instruction set is defined in ``linux/filter.h`` and ``Documentation/networking/filter.rst``.
"""

from __future__ import annotations

import ctypes
import socket
import struct
import sys
from typing import TYPE_CHECKING

from agent.kernel.netlink import ATTRIBUTES_OFFSET

if TYPE_CHECKING:
    from collections.abc import Collection

_SO_ATTACH_FILTER = 26
#: ``struct sock_filter``: opcode, jump offset if true, jump offset if false, and a constant.
_INSTRUCTION = struct.Struct("=HBBI")
_SET_OFFSET = 0x01
_LOAD_WORD = 0x40
_LOAD_HALF = 0x48
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_MULTIPLY = 0x24
_SHIFT_RIGHT = 0x74
_AND = 0x54
_ADD_OFFSET = 0x0C
_MOVE_TO_OFFSET = 0x07
#: A filter returns the number of bytes to keep, so this value accepts the datagram.
_WHOLE_DATAGRAM = 0xFFFFFFFF
#: Offset of the table name, which is the payload of a message's first attribute.
_TABLE_NAME_OFFSET = ATTRIBUTES_OFFSET + 4
#: How many times the check is unrolled; a datagram with more messages is always accepted. The
#: number is high enough for a page-sized datagram, yet keeps the program within the size limit set
#: by net.core.optmem_max.
_MAX_MESSAGES = 70


def attach_table_filter(monitor: socket.socket, tables: Collection[str]) -> None:
    """Make the socket drop datagrams that have no message about any of ``tables``.

    For each table, the filter compares a single 32-bit word: the name's last three characters and
    NUL terminator, at their expected offset. Names must therefore have at least three characters.
    An unrelated name with the same length and ending also passes: ``router`` matches ``filter``.

    Raises:
        OSError: The kernel rejected the filter.
    """
    step = _accept_if_table_matches(tables) + _next_message()
    program = _op(_SET_OFFSET, 0) + step * _MAX_MESSAGES + _op(_RETURN, _WHOLE_DATAGRAM)
    buffer = ctypes.create_string_buffer(program)
    fprog = struct.pack("@HP", len(program) // _INSTRUCTION.size, ctypes.addressof(buffer))
    monitor.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, fprog)


def _accept_if_table_matches(tables: Collection[str]) -> bytes:
    """Return instructions that accept the datagram if the current message matches a table."""
    code = b""
    for number, table in enumerate(tables, 1):
        name = f"{table}\0".encode()  # include the NUL so that longer names don't match
        ending = int.from_bytes(name[-4:], "big")
        remaining = len(tables) - number
        code += _op(_LOAD_WORD, _TABLE_NAME_OFFSET + len(name) - 4)
        # On a match, jump over the remaining checks (two instructions each) to the return. If the
        # last check fails, jump over the return instead.
        code += _INSTRUCTION.pack(_JUMP_IF_EQUAL, 2 * remaining, 0 if remaining else 1, ending)
    return code + _op(_RETURN, _WHOLE_DATAGRAM)


def _next_message() -> bytes:
    """Return instructions that advance X to the next message by adding ``nlmsg_len``."""
    if sys.byteorder == "big":
        length = _op(_LOAD_WORD, 0)
    else:
        # BPF loads are big-endian, but the length is in host order. To swap its two low bytes,
        # multiply 0xAABB into 0xAABBAABB and keep the middle 16 bits.
        swap_bytes = _op(_MULTIPLY, 0x10001) + _op(_SHIFT_RIGHT, 8) + _op(_AND, 0xFFFF)
        length = _op(_LOAD_HALF, 0) + swap_bytes
    return length + _op(_ADD_OFFSET, 0) + _op(_MOVE_TO_OFFSET, 0)


def _op(operation: int, constant: int) -> bytes:
    return _INSTRUCTION.pack(operation, 0, 0, constant)
