"""Vary which endpoint of a round-robin chain gets the first connection.

Round robin uses ``-m statistic --mode nth`` rules, whose counters reset whenever they are written.
To avoid always favoring the same endpoint, we set their ``--packet`` offsets just before each
write. The desired rules always say ``--packet 0`` and rule comparisons ignore the option, so a
chain isn't considered outdated just because it has different offsets in the kernel.

iptables-nft resets only the counters of the rules being written, but iptables-legacy replaces the
whole table and resets them all. On a busy cluster, a low-traffic Service's counters could be reset
between every two connections, sending them all to the same endpoint. With iptables-legacy, writes
therefore also pick new starting points for chains that haven't changed.
"""

import math
from collections.abc import Container, Sequence

import msgspec

from agent.proxy.iptables.rules.dispatch import ChainId
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from agent.proxy.state.rotation import first_endpoint

#: With iptables-legacy, picking new starting points for every chain on every write is slow. Above
#: this many round-robin rules, the chains are divided into groups, and each write refreshes one.
GROUP_RULES = 1000
#: Caps the number of groups, so that no chain keeps its starting point for too many writes.
MAX_GROUPS = 4

_ZERO_OFFSET = " --packet 0 "


class StartingPoints:
    """Gives round-robin chains a pseudorandom starting point as they are written.

    Set ``restarts_all`` if every write resets all counters in the table, as with iptables-legacy.
    """

    def __init__(self, rules: RuleSet, *, restarts_all: bool = False) -> None:
        self._rules = rules
        self._restarts_all = restarts_all
        self._writes = 0

    def apply(self, update: TableUpdate, dirty: Container[ChainId] = ()) -> TableUpdate:
        """Return ``update`` with new starting points, without modifying the original.

        With ``restarts_all``, the result also rewrites round-robin chains that haven't changed.
        ``dirty`` chains are exempt from that, as the chains that they jump to may not exist yet.
        """
        round_robins = self._rules.round_robins
        if not round_robins or update.table != "nat":
            return update
        names = {name for name, rules in update.chains.items() if rules and name in round_robins}
        if self._restarts_all:
            names.update(name for name in self._next_group() if ("nat", name) not in dirty)
        chains = {name: self._rotate_chain(name, round_robins[name]) for name in names}
        self._writes += 1
        return msgspec.structs.replace(update, chains=update.chains | chains)

    def _next_group(self) -> list[str]:
        round_robins = self._rules.round_robins
        size = sum(map(len, round_robins.values()))
        groups = min(math.ceil(size / GROUP_RULES), MAX_GROUPS)
        return sorted(round_robins)[self._writes % groups :: groups]

    def _rotate_chain(self, chain: str, rules: Sequence[str]) -> list[str]:
        count = 1 + sum(_ZERO_OFFSET in text for text in rules)  # the last rule has no counter
        first = first_endpoint(count, node=self._rules.node.name, port=chain, write=self._writes)
        return rotate_rules(rules, first, count)


def rotate_rules(rules: Sequence[str], first: int, count: int) -> list[str]:
    """Set a chain's ``--packet`` offsets so that endpoint ``first`` gets the next connection.

    The last ``count`` rules each select one endpoint, and ``first`` is a zero-based index into
    them. The rules of earlier endpoints are set to skip ``count - first`` connections. For example,
    with endpoints A, B and C and ``first=1``, A's rule skips two, giving the order B, C, A.
    """
    passing = count - first
    delayed = [text.replace(_ZERO_OFFSET, f" --packet {passing} ") for text in rules[:-passing]]
    return [*delayed, *rules[-passing:]]
