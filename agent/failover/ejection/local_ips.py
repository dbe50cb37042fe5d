"""Poll the IP addresses of this node's interfaces.

The addresses can change at any time, as when keepalived moves a virtual IP to this node.
"""

from agent import logs
from agent.addresses import can_be_endpoint
from agent.errors import KernelError
from agent.linux.interface_addresses import list_addresses


class LocalIPs:
    """Reads the node's IPs, remembering the last result as a fallback. Not thread-safe."""

    def __init__(self) -> None:
        self._ips = frozenset[str]()
        self._is_failing = False

    def read(self) -> frozenset[str]:
        """Return the node's IPs in canonical notation, except loopback and link-local ones.

        Service IPs left on kube-ipvs0 are included, because this node replies to pings for them.
        If netlink fails, returns the last known IPs. Only the first failure in a row is logged.
        """
        try:
            self._ips = frozenset(item.ip for item in list_addresses() if can_be_endpoint(item.ip))
        except KernelError as error:
            if not self._is_failing:
                logs.get().warning("cannot read node addresses", error=str(error))
            self._is_failing = True
        else:
            self._is_failing = False
        return self._ips
