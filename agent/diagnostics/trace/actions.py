"""Simulate what a matching rule does to a traced packet.

The iptables and nftables evaluators both map their targets and statements to these actions. As in
the kernel, NAT actions also accept the packet.
"""

from __future__ import annotations

import enum

import msgspec

from agent.diagnostics.trace.packet import PacketState
from agent.diagnostics.trace.result import Effect
from agent.state.addresses import bracketed, split_endpoint
from agent.state.model import Family

#: Mask that covers all 32 bits of the packet mark.
WHOLE_MARK = 0xFFFFFFFF
LOOPBACK = {Family.V4: "127.0.0.1", Family.V6: "::1"}


class NextStep(enum.Enum):
    """A rule's verdict, which determines where evaluation continues."""

    NEXT = "the next rule"
    JUMP = "into a chain, and back to the next rule"
    GOTO = "into a chain, and back to the chain before this one"
    RETURN = "back to the chain before this one"
    ACCEPT = "the next table"
    DROP = "dropped"
    REJECT = "rejected"
    UNKNOWN = "decided outside of the rules"


class Action(msgspec.Struct, frozen=True):
    """The result of applying an iptables target or nftables statement to a packet.

    Attributes:
        next: The verdict.
        state: The packet's state after the action.
        effect: How the action appears in the trace, or None to leave it out.
        detail: The text that goes with ``effect``, such as the chain jumped to or the DNAT
            destination. If ``next`` is UNKNOWN, a description of what couldn't be determined.
    """

    next: NextStep
    state: PacketState
    effect: Effect | None = None
    detail: str = ""


def unknown(state: PacketState, reason: str) -> Action:
    """Stop tracing this path, because the verdict can't be determined from the rules alone."""
    return Action(next=NextStep.UNKNOWN, state=state, effect=Effect.OTHER, detail=reason)


def queue(state: PacketState) -> Action:
    """Queue the packet to a userspace program (NFQUEUE), which is assumed to accept it."""
    return Action(NextStep.ACCEPT, state, Effect.QUEUE)


def change_mark(state: PacketState, value: int, mask: int) -> Action:
    """Clear the ``mask`` bits of the packet mark, then XOR in ``value``, like ``--set-xmark``."""
    mark = (state.mark & ~mask & WHOLE_MARK) ^ value
    changed = msgspec.structs.replace(state, mark=mark)
    effect = Effect.MARK if mark != state.mark else None
    return Action(NextStep.NEXT, changed, effect, detail=f"{mark:#x}")


def translate(destination: str, state: PacketState) -> Action:
    """DNAT the packet to ``ip:port``, or to a bare ``ip``, which leaves the port unchanged.

    An IP or port range results in an unknown verdict, since the kernel's choice can't be predicted.
    """
    address, port = split_endpoint(destination)
    if "-" in destination:
        return unknown(state, f"which of {destination} is selected")
    if not port and state.port:
        port = state.port
        destination = f"{bracketed(address)}:{port}"
    translated = msgspec.structs.replace(
        state, destination=address or state.destination, port=port, endpoint=destination
    )
    return Action(
        next=NextStep.ACCEPT, state=translated, effect=Effect.TRANSLATE, detail=destination
    )


def translate_source(source: str, state: PacketState) -> Action:
    """SNAT the packet. ``source`` is an address, or a phrase like "one of several addresses"."""
    translated = msgspec.structs.replace(state, source=source)
    return Action(NextStep.ACCEPT, translated, Effect.OTHER, detail=f"source becomes {source}")


def masquerade(state: PacketState) -> Action:
    """Flag the packet as masqueraded, without working out which node IP becomes its source."""
    masqueraded = msgspec.structs.replace(state, masqueraded=True)
    return Action(NextStep.ACCEPT, masqueraded, Effect.MASQUERADE)


def disable_tracking(state: PacketState) -> Action:
    """Exempt the packet from conntrack (NOTRACK), and therefore from NAT."""
    untracked = msgspec.structs.replace(state, tracked=False)
    return Action(NextStep.NEXT, untracked, Effect.NOTRACK)


def mark_connection(state: PacketState) -> Action:
    """Record that the conntrack mark was set. Its value isn't simulated."""
    return Action(NextStep.NEXT, msgspec.structs.replace(state, has_connection_mark=True))
