"""Find the UDP addresses that have rules although no Service has them anymore.

Only the old rules show that the flows to such an address were a Service's. Those may be the rules
of the agent's previous run, of another proxy mode or of kube-proxy, or a restored copy.
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from agent import logs
from agent.addresses import Family, SocketAddress
from agent.errors import KernelError
from agent.proxy.installed_rules import InstalledRules


def find_deleted_udp(
    modes: Iterable[InstalledRules], family: Family, wanted: AbstractSet[SocketAddress]
) -> frozenset[SocketAddress]:
    """Return the UDP addresses that have rules in any mode, but aren't ``wanted``.

    Unreadable rules are skipped with a warning, so that they can't keep Services from working.
    """
    addresses: set[SocketAddress] = set()
    for rules in modes:
        try:
            addresses |= rules.installed_services(family).udp_destinations - wanted
        except (KernelError, OSError) as error:
            logs.get().warning(
                "cannot read the previous rules, keeping the UDP flows of deleted Services",
                family=family.value,
                mode=rules.mode,
                error=str(error),
            )
    return frozenset(addresses)
