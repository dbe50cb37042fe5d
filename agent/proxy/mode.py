"""The interface for running the agent in a proxy mode (iptables or nftables).

Each mode also implements ``agent.proxy.installed_rules``. The tests in
``tests/extended/kernel/proxy/contract`` check both interfaces for every mode in ``agent.modes``.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from agent.addresses import Family
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.node import KernelFacts
from agent.proxy.sync.family_syncer import FamilySyncer, Measure


class Capabilities(NamedTuple):
    """What a proxy mode can do on this node.

    Attributes:
        version: The version of iptables or nft, such as ``1.8.9``.
        description: The version and, for iptables, the backend, as shown in the agent's status.
        missing: Maps each unusable IP family to the reason.
    """

    version: str
    description: str
    missing: Mapping[Family, str]


class ProxyMode(Protocol):
    """One way to implement Services in the kernel. Constructing a mode performs no I/O."""

    @property
    def name(self) -> str:
        """The value of the ``mode`` setting that selects this mode, such as ``nftables``."""

    @property
    def failure_metrics(self) -> Sequence[str]:
        """The names of kube-proxy's failure counters for this mode.

        The first must be the one that counts failed transactions.
        """

    @property
    def sync_cpu_factor(self) -> float:
        """The interval between syncs under constant change, as a multiple of a sync's CPU time."""

    @property
    def uses_service_cidrs(self) -> bool:
        """Whether the rules depend on ServiceCIDR objects. If not, the agent doesn't watch them."""

    def require_programs(self) -> None:
        """Raise ToolMissingError, naming the package to install, if the binaries are missing."""

    def versions(self) -> Mapping[str, str | None]:
        """Map the name of each of the mode's binaries to its version, or None if not installed."""

    def backend(self) -> str:
        """Return the iptables backend (``legacy`` or ``nft``), or for other modes the mode's name.

        Raises:
            HostError: No backend is usable.
        """

    def detect_capabilities(self) -> Capabilities:
        """Detect and log which of the mode's features and IP families work on this node.

        Raises:
            HostError: A binary or privilege is missing, or neither IP family works.
            KernelError: The node has conflicting rules, such as Service rules in the other iptables
                backend.
        """

    def write_loopback_guard(self) -> None:
        """Install the rule that drops packets from other hosts to 127.0.0.0/8.

        The rule makes the ``route_localnet`` sysctl safe to enable. This method works even if
        ``detect_capabilities`` hasn't been called.
        """

    def kernel_facts(self, family: Family, facts: KernelFacts, /) -> KernelFacts:
        """Return ``facts`` updated with the optional kernel features that the rules can use now.

        For example, iptables mode records which nfacct counters are available.
        """

    def syncer(
        self, node: NodeConfig, runner: Runner, measure: Measure, ruleset: RulesetPoller
    ) -> FamilySyncer:
        """Create the syncer, which keeps the kernel's rules for ``node.family`` up to date.

        The syncer runs binaries through ``runner``, times each transaction with ``measure``,
        and polls for other programs' changes through ``ruleset``.
        """

    def packet_counters(
        self, families: Sequence[Family]
    ) -> Mapping[str, Callable[[], float | None]]:
        """Map the name of each packet counter in the mode's rules to a function that reads it.

        The function returns the total packet count for ``families``, or None if it can't be read.
        """
