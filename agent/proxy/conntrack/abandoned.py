"""Find the UDP addresses that were removed while no proxy was running.

Only the old rules show that the flows to such an address were a Service's. Those may be the rules
of the agent's previous run, of another proxy mode, or of kube-proxy.
"""

from typing import TYPE_CHECKING

from agent import logs
from agent.errors import KernelError
from agent.proxy.sync.events import AbandonedAddresses

if TYPE_CHECKING:
    from collections.abc import Iterable
    from collections.abc import Set as AbstractSet

    from agent.addresses import Family, SocketAddress
    from agent.proxy.installed_rules import InstalledRules


def find_abandoned(
    modes: Iterable[InstalledRules], family: Family, wanted: AbstractSet[SocketAddress]
) -> AbandonedAddresses:
    """Return the UDP addresses that have rules in any mode, but aren't ``wanted``.

    Unreadable rules are skipped with a warning, so that they can't keep Services from working.
    """
    addresses: set[SocketAddress] = set()
    endpoint_ips: set[str] = set()
    for rules in modes:
        try:
            installed = rules.installed_services(family)
            if gone := installed.udp_destinations - wanted:
                endpoint_ips |= installed.endpoint_ips(gone)
                addresses |= gone
        except (KernelError, OSError) as error:
            logs.get().warning(
                "cannot read the previous rules, keeping the UDP flows of deleted Services",
                family=family.value,
                mode=rules.mode,
                error=str(error),
            )
    return AbandonedAddresses(frozenset(addresses), frozenset(endpoint_ips))
