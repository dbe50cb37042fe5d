"""The results of *probes*: pings or TCP connection attempts that check whether a node is alive."""

from __future__ import annotations

import enum


class ProbeResult(enum.Enum):
    """The outcome of probing one IP address."""

    #: The target sent an echo reply, a SYN-ACK or an RST.
    REPLIED = enum.auto()
    #: The probe timed out, or the network reported the target as unreachable.
    NO_REPLY = enum.auto()
    #: A local error, such as running out of file descriptors. This says nothing about the target.
    NOT_SENT = enum.auto()
