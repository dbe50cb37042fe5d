"""Find the rules that the kernel rejected when the iptables-restore error doesn't say.

iptables-legacy reports every kernel error against the ``COMMIT`` line. To find the culprits, we
bisect the failed update by loading subsets of its rules into a scratch chain that nothing jumps to.
Each trial includes the rules accepted so far, in order to catch rules that fail only in combination
with others. If the kernel accepts every rule in the scratch chain, no Service is to blame.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from agent.errors import RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.chain_names import PROBE_CHAIN
from agent.modes.iptables.sync.kernel_interface import TableUpdate
from agent.sync.quarantine import rejected_items

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from agent.cluster.objects import Key


def rejected_rules(
    update: TableUpdate,
    rules: Mapping[Key | None, Sequence[str]],
    existing: Collection[str],
    restore: Callable[[TableUpdate], None],
) -> dict[Key | None, str]:
    """Map each Service with rejected rules to the first such rule, as an iptables-restore line.

    Args:
        update: The update that the kernel rejected.
        rules: The update's ``-A`` and ``-I`` lines, grouped by Service. Here and in the result, the
            key None is for rules that don't belong to a Service.
        existing: The names of the chains that already exist in the update's table.
        restore: Applies an update, or raises RestoreError.

    Raises:
        RestoreError: A trial failed for a reason other than its rules, or the scratch chain could
            not be cleaned up.
    """
    new = [chain for chain in update.chains if chain not in existing]
    accepted: list[str] = []

    def accepts(lines: Sequence[str]) -> bool:
        tried = [*accepted, *(line.split(" ", 2)[2] for line in lines)]
        # The rules may jump to chains that don't exist yet, so create those as empty chains.
        attempt = TableUpdate(update.table, {**dict.fromkeys(new, ()), PROBE_CHAIN: tried})
        try:
            restore(attempt)
        except RestoreError as error:
            if error.kind is not RestoreErrorKind.INPUT:
                raise
            return False
        accepted[:] = tried
        return True

    def all_accepted(keys: Sequence[Key | None]) -> bool:
        return accepts([line for key in keys for line in rules[key]])

    keys = list(rules)
    services = [] if not keys or all_accepted(keys) else rejected_items(keys, all_accepted)
    rejected = {key: _first_rejected(rules[key], accepts) for key in services}

    if accepted:
        cleanup = TableUpdate(update.table)
        for chain in (PROBE_CHAIN, *new):
            cleanup.delete(chain)
        restore(cleanup)
    return rejected


def _first_rejected(lines: Sequence[str], accepts: Callable[[Sequence[str]], bool]) -> str:
    """Bisect for the shortest prefix of ``lines`` that is rejected, and return its last line."""
    last = len(lines) - 1
    return lines[bisect_left(range(last), True, key=lambda end: not accepts(lines[: end + 1]))]  # noqa: FBT003
