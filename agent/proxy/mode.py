"""The interface that each proxy mode (iptables or nftables) implements.

``ProxyMode`` is what the daemon, ``onenth init`` and ``onenth cleanup`` need. The tests in
``tests/extended/proxy/contract`` check it for every mode in ``agent.modes``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from agent.addresses import Family, SocketAddress
    from agent.linux.ruleset import Ruleset
    from agent.linux.subprocess_runner import Runner
    from agent.proxy.state.model import NodeConfig, Proxy
    from agent.proxy.state.node import KernelFacts
    from agent.proxy.sync.family_syncer import FamilySyncer, Measure
    from agent.proxy.sync.takeover import CleanupResult, Leftover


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


class InstalledServices(NamedTuple):
    """The Services that have rules in the kernel.

    Attributes:
        destinations: Each address as ``(protocol, IP, port)``. The IP is "" for a node port.
        endpoint_ips: Returns at least the endpoint IPs of the given destinations. It reads more
            rules, so it can be slow, and can raise KernelError.
    """

    destinations: set[SocketAddress]
    endpoint_ips: Callable[[Collection[SocketAddress]], set[str]]

    @property
    def udp_destinations(self) -> set[SocketAddress]:
        """The destinations whose flows can outlive their rules for good."""
        return {address for address in self.destinations if address[0] == "udp"}


class ProxyMode(Protocol):
    """One way to implement Services in the kernel. Constructing a mode performs no I/O.

    ``leftovers``, ``has_services`` and ``installed_services`` must work even if ``probe`` was never
    called or the mode's binaries aren't installed. The daemon calls those methods on every mode,
    but calls ``probe`` only on the mode that it is configured to use.
    """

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

    def probe(self) -> Capabilities:
        """Detect and log which of the mode's features and IP families work on this node.

        Raises:
            HostError: A binary or privilege is missing, or neither IP family works.
            KernelError: The node has conflicting rules, such as Service rules in the other iptables
                backend.
        """

    def write_loopback_guard(self) -> None:
        """Install the rule that drops packets from other hosts to 127.0.0.0/8.

        The rule makes the ``route_localnet`` sysctl safe to enable. This method works even if
        ``probe`` hasn't been called.
        """

    def has_loopback_guard(self) -> bool:
        """Return whether that rule is in the kernel. Raises KernelError on failure."""

    def kernel_facts(self, family: Family, facts: KernelFacts, /) -> KernelFacts:
        """Return ``facts`` updated with the optional kernel features that the rules can use now.

        For example, iptables mode records which nfacct counters are available.
        """

    def syncer(
        self, node: NodeConfig, runner: Runner, measure: Measure, ruleset: Ruleset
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

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return which proxies (onenth, kube-proxy) have active rules in this mode.

        In iptables mode, the two proxies write the same chains and can't be told apart, so active
        rules are reported as ``Proxy.EITHER``.

        Raises:
            HostError: A privilege is missing.
        """

    def has_services(self, family: Family) -> bool:
        """Return whether onenth or kube-proxy has active rules for at least one Service.

        Unlike ``proxies`` and ``installed_services``, this is quick even with many Services.

        Raises KernelError if the rules can't be read.
        """

    def installed_services(self, family: Family) -> InstalledServices:
        """Read the Services in onenth's or kube-proxy's rules, including those without endpoints.

        Raises KernelError if the rules can't be read.
        """

    def leftovers(self, family: Family, proxies: Collection[Proxy]) -> Iterable[Leftover]:
        """Return the chains, tables and other state that the given proxies created in this mode.

        The agent removes these when it takes over from kube-proxy or from another mode. The items
        are in the order in which they must be removed.

        Raises:
            KernelError: The kernel's state can't be read.
        """

    def cleanup(self, *, backend: str | None, dry_run: bool) -> list[CleanupResult]:
        """Remove the rules that onenth writes in this mode, and report what was removed.

        Args:
            backend: Limits the cleanup to one iptables backend, in which case nftables mode does
                nothing. None means no restriction.
            dry_run: Only report what would be removed.

        Raises:
            HostError: A privilege is missing.
        """
