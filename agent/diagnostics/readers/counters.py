"""What a reader finds in the rules: each Service port's endpoints, and their packet counters."""

import operator
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.proxy.state.model import Algorithm

if TYPE_CHECKING:
    from agent.addresses import SocketAddress


class ChainCounters(msgspec.Struct, frozen=True):
    """The per-endpoint connection counts of one load-balancing chain.

    With N endpoints, each tuple of counts has 2N items: every endpoint's load-balanced connections,
    followed by every endpoint's session affinity connections.

    Attributes:
        service: The Service port, as ``namespace/name:port``.
        local: Whether the chain implements a ``Local`` traffic policy.
        endpoints: The endpoints, as ``ip:port``.
        counters: The kernel's raw counter values.
        new: Connections since the previous reading. Filled in by the ``after`` method.
        total: Connections accumulated across readings. Filled in by ``after``.
        untested: The connections that the chi-square test ignores: the value of ``total`` when the
            test last started over. The initial value also tells ``after`` how to handle counter
            resets. Pass None if the kernel resets the chain's counters together, so that they stay
            comparable and nothing needs ignoring. Pass ``()`` if each can be reset on its own, as
            with map elements, in which case a reset restarts the test.
    """

    service: str
    protocol: str
    local: bool
    endpoints: tuple[str, ...]
    counters: tuple[int, ...]
    new: tuple[int, ...] = ()
    total: tuple[int, ...] = ()
    untested: tuple[int, ...] | None = None
    algorithm: Algorithm = Algorithm.RANDOM

    @property
    def tested(self) -> tuple[int, ...]:
        """The counts that the chi-square test uses: the load-balanced ones, less ``untested``."""
        selected = self.total[: len(self.endpoints)]
        return (
            tuple(map(operator.sub, selected, self.untested, strict=False))
            if self.untested
            else selected
        )

    def after(self, before: ChainCounters | None) -> ChainCounters:
        """Return a copy with ``new`` and ``total`` computed relative to the previous reading.

        ``before`` is None if the chain is new.
        """
        if self.untested is not None:
            return self._elements_after(before)
        if before is None or before.endpoints != self.endpoints:
            return msgspec.structs.replace(self, new=self.counters, total=self.counters)
        new = tuple(map(operator.sub, self.counters, before.counters, strict=False))
        if min(new) < 0:
            new = self.counters
        return msgspec.structs.replace(
            self, new=new, total=tuple(map(operator.add, before.total, new, strict=False))
        )

    def _elements_after(self, before: ChainCounters | None) -> ChainCounters:
        """Implement ``after`` for counters that start independently, as in nftables map elements.

        Such counters never include session affinity connections. The chi-square test starts over
        whenever the endpoints change or a counter is reset.
        """
        earlier = {}
        untested = None
        if before and before.untested is not None:
            counts = zip(before.counters, before.total, strict=True)
            earlier = dict(zip(before.endpoints, counts, strict=False))
            untested = before.untested if before.endpoints == self.endpoints else None

        new = list(self.counters)
        total = list(self.counters)
        for position, endpoint in enumerate(self.endpoints):
            counter, total[position] = earlier.get(endpoint, (0, 0))
            if new[position] >= counter:
                new[position] -= counter
            else:
                untested = None
            total[position] += new[position]
        return msgspec.structs.replace(
            self, new=tuple(new), total=tuple(total), untested=untested or tuple(total)
        )


class TableCounters(NamedTuple):
    """One reading of all connection counters in an IP family.

    Attributes:
        chains: Each chain's counters, keyed by a name that is stable across readings.
        services: Maps ``(protocol, IP, port)`` to its Service port (``namespace/name:port``). The
            IP is empty for a node port.
    """

    chains: dict[str, ChainCounters]
    services: dict[SocketAddress, str]
