"""Find what other programs have changed in the ``onenth-failover`` table."""

import math
from collections.abc import Callable

from agent.failover.table import rules
from agent.failover.table.element_syncer import ElementSyncer
from agent.failover.table.kernel_protocol import TableKernel
from agent.failover.table.replacer import TableReplacer
from agent.proxy.sync.drift import MAX_AUDITED_ELEMENTS, Drift, TableChecks, outline_drift

#: Minimum interval between polls for other programs' changes, however often ``check`` is called.
_POLL_SECONDS = 0.4


class TableAuditor:
    """Polls and audits a complete table. Methods raise KernelError if it can't be read.

    ``clock`` and ``period``, the time between audits, are in seconds.

    Attributes:
        services: The number of Services, which determines how many audits cover the table.
    """

    def __init__(
        self,
        kernel: TableKernel,
        written_rules: TableReplacer,
        elements: ElementSyncer,
        *,
        clock: Callable[[], float],
        period: float,
    ) -> None:
        self.services = 0
        self._kernel = kernel
        self._rules = written_rules
        self._elements = elements
        self._clock = clock
        self._period = period
        self._checks = TableChecks(
            kernel.commits,
            check_outline=self._outline_drift,
            check_flushes=lambda: self.find_drift(max_elements=0),
            check_contents=lambda: [self.find_drift(MAX_AUDITED_ELEMENTS)],
        )
        self._poll_at = self._audit_at = -math.inf

    def postpone_audit(self) -> None:
        """Schedule the next audit for a whole period from now."""
        self._audit_at = self._clock() + self._period

    def check(self) -> str | None:
        """Run the checks that are due. Return why the table needs a rewrite, if it does."""
        now = self._clock()
        if now < self._poll_at:
            return None
        self._poll_at = now + _POLL_SECONDS

        if self._checks.poll():
            return "table changed"
        if now < self._audit_at:
            return None
        self.postpone_audit()
        if self._kernel.timeouts() != self._rules.timeouts:
            return "conntrack timeouts changed"
        return "table changed" if any(self._checks.audit(self.services)) else None

    def find_drift(self, max_elements: float = math.inf) -> list[Drift]:
        """Compare the rules and elements with what was written.

        If there are more than ``max_elements``, only one per set is looked up, which shows a flush.
        """
        if drift := self._outline_drift() or self._rule_drift():
            return drift
        written = self._elements.written()
        if len(written) > max_elements:
            different = {item for item in self._elements.oldest() if not self._kernel.has(item)}
        else:
            different = self._kernel.elements() ^ written
        table = rules.table_name(self._kernel.family)
        return [Drift(table, name, "changed") for name in sorted({name for name, _ in different})]

    def _outline_drift(self) -> list[Drift]:
        counts = {name: len(self._rules.comments[name]) for name in self._rules.base_chains}
        table = rules.table_name(self._kernel.family)
        return outline_drift(self._kernel.outline(counts), table, self._kernel.handle, counts)

    def _rule_drift(self) -> list[Drift]:
        """Compare the rules by their comments, as the rest of a rule varies with nft's version."""
        table = rules.table_name(self._kernel.family)
        actual = self._kernel.rule_comments()
        expected = self._rules.comments
        return [
            Drift(table, name, "changed" if name in expected else "stray")
            for name in sorted(expected.keys() | actual.keys())
            if expected.get(name, []) != actual.get(name, [])
        ]
