"""Read the sysctls and node IP addresses that affect which rules are generated.

They can change at any time, so they are reread before each periodic check of the kernel's rules.
Each proxy mode (iptables or nftables) adds the facts that only it needs, in its own
``kernel_facts`` method.
"""

from agent import logs
from agent.errors import KernelError
from agent.linux.sysctl import ROUTE_LOCALNET, TCP_BE_LIBERAL, read_int, routes_localnet
from agent.proxy.node_addresses import read_node_addresses
from agent.proxy.state.node import KernelFacts


def read_facts(
    addresses: tuple[str, ...], *, localnet: bool, has_service_ips: bool = False
) -> KernelFacts:
    """Read the sysctls, and combine them with the other fields of ``KernelFacts``."""
    return KernelFacts(
        tcp_liberal=bool(read_int(TCP_BE_LIBERAL)),
        localnet=localnet or bool(read_int(ROUTE_LOCALNET)),
        route_localnet=routes_localnet(),
        addresses=addresses,
        has_service_ips=has_service_ips,
    )


class FactsReader:
    """Reads ``KernelFacts``, remembering them in case a later read fails.

    Args:
        localnet: False if the agent failed to enable the ``route_localnet`` sysctl, which node
            ports on localhost require. They open anyway once ``onenth init`` has enabled it.
    """

    def __init__(self, *, localnet: bool) -> None:
        self._localnet = localnet
        self._last = read_facts((), localnet=localnet)

    def read(self) -> KernelFacts:
        """Return the current facts.

        If the node's addresses can't be listed, logs a warning and returns the last known facts.
        The usual cause is a lack of file descriptors, which would make every sysctl look unset.
        """
        try:
            own, has_service_ips = read_node_addresses()
            cidrs = tuple(sorted({address.cidr for address in own}))
            self._last = read_facts(cidrs, localnet=self._localnet, has_service_ips=has_service_ips)
        except KernelError as error:
            logs.get().warning("cannot read node addresses", error=str(error))
        return self._last
