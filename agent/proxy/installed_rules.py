"""The interface for inspecting and removing the rules that a proxy mode has on this node.

A node can have rules of any mode, written by onenth or by kube-proxy, whichever mode the agent runs
in. Health checks, conntrack cleanup and ``agent.migration`` therefore ask every mode.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple, Protocol

from agent.addresses import Family, SocketAddress
from agent.proxy.state.model import Proxy
from agent.proxy.sync.takeover import CleanupResult, Leftover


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


class InstalledRules(Protocol):
    """The rules of one proxy mode that are in the kernel. Constructing this performs no I/O.

    The methods must work even if the mode's binaries aren't installed.
    """

    @property
    def mode(self) -> str:
        """The name of the proxy mode, such as ``nftables``."""

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return which proxies (onenth, kube-proxy) have active rules in this mode.

        In iptables mode, the two proxies write the same chains and can't be told apart, so active
        rules are reported as ``Proxy.EITHER``.

        Raises:
            HostError: A privilege is missing.
            KernelError: The rules can't be read. Callers remove rules on the strength of this
                answer, so unreadable ones must not pass for absent.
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

    def has_loopback_guard(self) -> bool:
        """Return whether ``ProxyMode.write_loopback_guard``'s rule exists, or raise KernelError."""

    def update_loopback_guard(self) -> None:
        """Bring any loopback guard of this mode up to date, or raise KernelError."""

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
