"""Size limits that keep a Service's rules and state below 50 MB, and its sync to a few seconds.

The API doesn't limit the size of a Service, and the number of rules grows with ports * endpoints
and with ports * addresses. The limits therefore apply to these products, and are enforced before
any rules are built. For a dual-stack Service, each IP family gets half of the limit.

Keep the numbers in sync with docs/concepts/security.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.state.model import ServicePort

#: Limit on a Service's ports. Each port of a dual-stack Service counts twice.
MAX_PORTS = 1000
#: Limit on external IPs * ports, and separately on load balancer IPs * ports.
MAX_ADDRESSES = 2000
#: Limit on ``loadBalancerSourceRanges`` * ports.
MAX_SOURCE_RANGES = 5000
#: Only this many entries of each IP or CIDR list are parsed, counting invalid ones.
MAX_PARSED_ENTRIES = 5000
#: Limit on endpoints * ports. Each pair needs a chain, and iptables-nft takes 2 s to load 10,000
#: chains but 30 s for 20,000. An iptables-restore timeout would affect all Services.
MAX_SERVICE_ENDPOINTS = 10_000
#: A stricter limit on endpoints * ports for a Service with session affinity or many IPs, whose
#: endpoints need more and longer rules.
MAX_COSTLY_ENDPOINTS = 2500
#: MAX_COSTLY_ENDPOINTS applies above this many Service IPs in one family, counting the cluster IP.
COSTLY_ADDRESS_THRESHOLD = 4
#: When a Service's EndpointSlices of one IP family are merged, the remaining slices are ignored
#: once this many entries (endpoints + ports) have been collected.
MAX_CANDIDATES = 50_000


def has_costly_endpoints(port: ServicePort) -> bool:
    """Return whether MAX_COSTLY_ENDPOINTS applies, due to session affinity or many IPs."""
    return bool(port.affinity_seconds) or len(port.addresses) > COSTLY_ADDRESS_THRESHOLD


def endpoint_limit(port: ServicePort, families: int) -> int:
    """Return a Service's limit on endpoints * ports in one IP family.

    Args:
        port: Any of the Service's ports in that family.
        families: The Service's number of IP families, 1 or 2.
    """
    return (
        MAX_COSTLY_ENDPOINTS if has_costly_endpoints(port) else MAX_SERVICE_ENDPOINTS
    ) // families
