"""Replace the failover table with an empty one, using the features that the kernel has."""

from collections.abc import Iterable, Mapping

from agent.failover.table import rules
from agent.failover.table.features import Feature, MissingFeatureError
from agent.failover.table.kernel_protocol import TableKernel
from agent.proxy.state.model import NodeConfig


class TableReplacer:
    """Writes one IP family's rules in the background. Methods raise KernelError on failure.

    Attributes:
        missing: The optional features that the last rules had to do without.
        timeouts: The node's conntrack timeouts, as copied into those rules.
        node: The settings to put in the next rules.
        comments: The comments of the last rules, by chain.
        base_chains: The names of the chains that are attached to a hook.
    """

    def __init__(self, kernel: TableKernel, missing: Iterable[Feature]) -> None:
        self.missing = set(missing)
        self.timeouts: Mapping[str, int] = {}
        self.node = NodeConfig(kernel.family, "")
        self.comments: Mapping[str, list[str]] = {}
        self.base_chains: list[str] = []
        self._kernel = kernel

    @property
    def limitation(self) -> str | None:
        """What the missing features mean for users, or None if none is missing."""
        return "; ".join(sorted(feature.value for feature in self.missing)) or None

    def start(self) -> None:
        """Start replacing the table. Poll ``is_done`` for the result."""
        # Try these features again, in case the kernel has gained support since the last write.
        self.missing -= {Feature.TIMEOUTS, Feature.REJECT}
        self._start_nft()

    def is_done(self) -> bool:
        """Return whether nft has finished. If an optional feature is missing, retry without it."""
        try:
            return self._kernel.is_replaced()
        except MissingFeatureError as error:
            if error.feature in self.missing:
                raise
            self.missing.add(error.feature)
        self._start_nft()
        return False

    def _start_nft(self) -> None:
        self.timeouts = self._kernel.timeouts()
        commands = rules.replace_table(
            self._kernel.template, self.node, self.timeouts, missing=self.missing
        )
        self.comments = rules.rule_comments(commands)
        self.base_chains = rules.base_chains(commands)
        self._kernel.start_replace(commands)
