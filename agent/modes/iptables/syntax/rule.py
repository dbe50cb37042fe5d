"""Immutable objects that represent iptables rules and render them in iptables-restore syntax.

Nothing is validated here, as the values in onenth's own rules have already been checked by
``agent.state``.
"""

from __future__ import annotations

import msgspec

from agent.modes.iptables.syntax.tokenizer import quote


def _not(negated: bool) -> str:  # noqa: FBT001  a lone argument needs no keyword
    return "! " if negated else ""


class Value(msgspec.Struct, frozen=True, gc=False):
    """Base class for matches and targets. Subclasses render themselves in ``__str__``."""


class Comment(Value, frozen=True):
    """``-m comment``. As in kube-proxy, the comment is quoted only if necessary."""

    comment: str

    def __str__(self) -> str:
        return f"-m comment --comment {quote(self.comment)}"


class Protocol(Value, frozen=True):
    """``-p``, plus the ``-m`` that loads the protocol's match extension."""

    protocol: str

    def __str__(self) -> str:
        return f"-m {self.protocol} -p {self.protocol}"


class Source(Value, frozen=True):
    """``-s``: matches a source IP or CIDR."""

    cidr: str
    negated: bool = False

    def __str__(self) -> str:
        return f"{_not(self.negated)}-s {self.cidr}"


class Destination(Value, frozen=True):
    """``-d``: matches a destination IP or CIDR."""

    cidr: str
    negated: bool = False

    def __str__(self) -> str:
        return f"{_not(self.negated)}-d {self.cidr}"


class DestinationPort(Value, frozen=True):
    """``--dport`` with a single port. Must follow a ``Protocol`` match."""

    port: int

    def __str__(self) -> str:
        return f"--dport {self.port}"


class DestinationPorts(Value, frozen=True):
    """``--dport`` with an inclusive port range. Must follow a ``Protocol`` match."""

    first: int
    last: int

    def __str__(self) -> str:
        return f"--dport {self.first}:{self.last}"


class InInterface(Value, frozen=True):
    """``-i``: matches the input interface by name, or by prefix if ``name`` ends with ``+``."""

    name: str
    negated: bool = False

    def __str__(self) -> str:
        return f"{_not(self.negated)}-i {self.name}"


class AddressType(Value, frozen=True):
    """``-m addrtype``: matches the source or destination IP's type. LOCAL means this node."""

    side: str  # "src" or "dst"
    type: str = "LOCAL"

    def __str__(self) -> str:
        return f"-m addrtype --{self.side}-type {self.type}"


class Mark(Value, frozen=True):
    """``-m mark``: matches if every bit of ``mark`` is set in the packet's mark."""

    mark: int
    negated: bool = False

    def __str__(self) -> str:
        return f"-m mark {_not(self.negated)}--mark {self.mark:#08x}/{self.mark:#08x}"


class ConntrackState(Value, frozen=True):
    """``-m conntrack --ctstate``. ``states`` is comma-separated, as in ``RELATED,ESTABLISHED``."""

    states: str
    negated: bool = False

    def __str__(self) -> str:
        return f"-m conntrack {_not(self.negated)}--ctstate {self.states}"


class Recent(Value, frozen=True):
    """``-m recent``, which implements session affinity.

    If ``seconds`` is 0, this records the source IP in the list ``name``. Otherwise, it matches
    source IPs that were recorded within that many seconds.
    """

    name: str
    seconds: int = 0

    def __str__(self) -> str:
        if not self.seconds:
            return f"-m recent --name {self.name} --set"
        return f"-m recent --name {self.name} --rcheck --seconds {self.seconds} --reap"


class Statistic(Value, frozen=True):
    """``-m statistic --mode random``: matches with a probability of ``1 / one_in``."""

    one_in: int

    def __str__(self) -> str:  # ten decimal places, to match kube-proxy
        return f"-m statistic --mode random --probability {1 / self.one_in:.10f}"


class Nth(Value, frozen=True):
    """``-m statistic --mode nth``: matches exactly one out of every ``one_in`` connections.

    The match's ``--packet`` option isn't stored, because it only sets the initial value of the
    match's counter. Comparisons ignore it.
    """

    one_in: int

    def __str__(self) -> str:
        return f"-m statistic --mode nth --every {self.one_in} --packet 0"


class Nfacct(Value, frozen=True):
    """``-m nfacct``: increments a named counter, which must exist in the network namespace."""

    name: str

    def __str__(self) -> str:
        return f"-m nfacct --nfacct-name {self.name}"


class Jump(Value, frozen=True):
    """``-j``: a chain, or a target without options (DROP, REJECT, ACCEPT, RETURN)."""

    target: str

    def __str__(self) -> str:
        return f"-j {self.target}"


class Dnat(Value, frozen=True):
    """``-j DNAT`` to an ``ip:port``. iptables accepts a port only after a ``Protocol`` match."""

    destination: str

    def __str__(self) -> str:
        return f"-j DNAT --to-destination {self.destination}"


class SetMark(Value, frozen=True):
    """``-j MARK``: sets the bits of ``mark`` if ``operation`` is "or", or flips them if "xor"."""

    operation: str
    mark: int

    def __str__(self) -> str:
        return f"-j MARK --{self.operation}-mark {self.mark:#08x}"


class Masquerade(Value, frozen=True):
    """``-j MASQUERADE``, optionally with fully randomized source ports."""

    random_fully: bool

    def __str__(self) -> str:
        return "-j MASQUERADE --random-fully" if self.random_fully else "-j MASQUERADE"


Match = (
    Comment
    | Protocol
    | Source
    | Destination
    | DestinationPort
    | DestinationPorts
    | InInterface
    | AddressType
    | Mark
    | ConntrackState
    | Recent
    | Statistic
    | Nth
    | Nfacct
)
Target = Jump | Dnat | SetMark | Masquerade

DROP = Jump("DROP")
REJECT = Jump("REJECT")
ACCEPT = Jump("ACCEPT")
RETURN = Jump("RETURN")


class Rule(msgspec.Struct, frozen=True, gc=False):
    """A rule's matches, in written order, and its target (None if it only counts packets)."""

    matches: tuple[Match, ...]
    target: Target | None

    def text(self) -> str:
        """Return the rule in iptables-restore syntax, without the ``-A CHAIN`` prefix."""
        parts = [str(match) for match in self.matches]
        if self.target is not None:
            parts.append(str(self.target))
        return " ".join(parts)


def rule(*matches: Match, to: Target | None) -> Rule:
    """Build a ``Rule`` concisely, as in ``rule(Protocol("tcp"), to=DROP)``."""
    return Rule(matches, to)
