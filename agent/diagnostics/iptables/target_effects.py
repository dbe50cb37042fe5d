"""Simulate the effect of iptables targets, such as DNAT and MARK, on a traced packet."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.iptables.tables import is_goto, target_name
from agent.diagnostics.trace.actions import (
    LOOPBACK,
    WHOLE_MARK,
    Action,
    NextStep,
    change_mark,
    disable_tracking,
    mark_connection,
    masquerade,
    queue,
    translate,
    translate_source,
    unknown,
)
from agent.diagnostics.trace.result import Effect
from agent.modes.iptables.syntax.tokenizer import integer, tokens
from agent.state.addresses import bracketed

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from agent.diagnostics.trace.packet import PacketState
    from agent.modes.iptables.syntax.rule import Target
    from agent.state.model import Family

#: Targets that a trace skips, as they don't change the verdict or any simulated packet state.
NO_OP_TARGETS = {
    *("LOG", "NFLOG", "ULOG", "AUDIT", "TRACE", "CHECKSUM", "CLASSIFY", "DSCP", "ECN", "TOS"),
    *("TTL", "HL", "TCPMSS", "TCPOPTSTRIP", "SET", "TEE", "SECMARK", "CONNSECMARK", "RATEEST"),
    *("IDLETIMER", "LED"),
}


def apply_target(
    target: Target | None, state: PacketState, family: Family, chains: Container[str]
) -> Action:
    """Return the verdict and the new packet state that result from a matching rule's target.

    ``chains`` holds the table's chain names, to tell jumps from other targets. An unsupported
    target results in the verdict ``NextStep.UNKNOWN``.

    Raises:
        ParseError: The target has an invalid value.
    """
    name = target_name(target)
    if name in chains:
        next_step = NextStep.GOTO if is_goto(target) else NextStep.JUMP
        return Action(next=next_step, state=state, effect=Effect.JUMP, detail=name)
    if target is None or name in NO_OP_TARGETS:
        return Action(NextStep.NEXT, state)
    if name == "RETURN":
        return Action(NextStep.RETURN, state)
    if name in {"ACCEPT", "DROP", "REJECT"}:
        return Action(NextStep[name], state, Effect[name])
    if name in _TARGET_HANDLERS:
        return _TARGET_HANDLERS[name](tokens(target.text())[2:], state, family)
    return unknown(state, f"the result depends on the {name} target")


def _mark(args: list[str], state: PacketState, _family: Family) -> Action:
    option, text = args if len(args) == 2 else ("", "0")
    value, slash, mask_text = text.partition("/")
    number = integer(value)
    mask = integer(mask_text) if slash else WHOLE_MARK
    match option:
        case "--set-xmark":
            return change_mark(state, number, mask)
        case "--set-mark":
            return change_mark(state, number, number | mask)
        case "--or-mark":
            return change_mark(state, number, number)
        case "--xor-mark":
            return change_mark(state, number, 0)
        case "--and-mark":
            return change_mark(state, 0, ~number & WHOLE_MARK)
    return unknown(state, f"MARK {' '.join(args)}")


def _connection_mark(args: list[str], state: PacketState, _family: Family) -> Action:
    """Simulate CONNMARK, without tracking the value of the conntrack mark.

    ``--restore-mark`` copies the masked bits of the conntrack mark to the packet mark. A new
    connection's conntrack mark is 0, so those bits are cleared. If an earlier rule has set the
    conntrack mark, the result is unknown.
    """
    if "--restore-mark" not in args:
        return mark_connection(state)
    if state.has_connection_mark:
        return unknown(state, "the packet mark is restored from the conntrack mark")
    mask = args[args.index("--nfmask") + 1] if "--nfmask" in args[:-1] else f"{WHOLE_MARK:#x}"
    return change_mark(state, 0, integer(mask))


def _dnat(args: list[str], state: PacketState, _family: Family) -> Action:
    match [word for word in args if word not in {"--random", "--persistent"}]:
        case ["--to-destination", destination]:
            return translate(destination, state)
    return unknown(state, f"DNAT {' '.join(args)}")


def _redirect(args: list[str], state: PacketState, family: Family) -> Action:
    match args:
        case []:
            return translate(LOOPBACK[family], state)
        case ["--to-ports", port, *_] if port.isdecimal():
            return translate(f"{bracketed(LOOPBACK[family])}:{port}", state)
    return unknown(state, f"REDIRECT {' '.join(args)}")


def _snat(args: list[str], state: PacketState, _family: Family) -> Action:
    match args:
        case ["--to-source", source, *_]:
            return translate_source(source, state)
    return translate_source(" ".join(args), state)


def _masquerade(_args: list[str], state: PacketState, _family: Family) -> Action:
    return masquerade(state)


def _queue(_args: list[str], state: PacketState, _family: Family) -> Action:
    return queue(state)


def _disable_tracking(args: list[str], state: PacketState, _family: Family) -> Action:
    if args and "--notrack" not in args:
        return Action(NextStep.NEXT, state)
    return disable_tracking(state)


_TARGET_HANDLERS: dict[str, Callable[[list[str], PacketState, Family], Action]] = {
    "DNAT": _dnat,
    "REDIRECT": _redirect,
    "SNAT": _snat,
    "MASQUERADE": _masquerade,
    "MARK": _mark,
    "CONNMARK": _connection_mark,
    "CT": _disable_tracking,
    "NOTRACK": _disable_tracking,
    "NFQUEUE": _queue,
    "QUEUE": _queue,
}
