"""Track the cluster IP ranges (ServiceCIDRs), so that packets to unallocated IPs can be dropped.

ServiceCIDR objects are untrusted input. A CIDR is ignored if it is very large or overlaps a node or
pod network, because dropping packets to it could cut the node off.
"""

import ipaddress
from collections.abc import Iterable, Sequence

from agent.addresses import Family, collapse_cidrs, parse_cidr, prefix_length
from agent.proxy.cluster.objects import Key, Object, ServiceCIDR, key_of
from agent.proxy.state.services import Problem, make_problems

_MIN_PREFIX_LENGTH = {Family.V4: 8, Family.V6: 32}
#: The API allows one range for each IP family.
_MAX_RANGES = 2


class ServiceCidrs:
    """The cluster's ServiceCIDR objects, which are validated when queried.

    The ``networks`` argument of the queries lists the node and pod IPs and CIDRs that must stay
    reachable.
    """

    def __init__(self) -> None:
        self._raw_cidrs: dict[Key, list[str]] = {}

    def put(self, obj: Object) -> None:
        """Add or update a ServiceCIDR, keeping only its first two CIDRs."""
        cidrs = obj.spec.cidrs if isinstance(obj, ServiceCIDR) and obj.spec else None
        self._raw_cidrs[key_of(obj)] = (cidrs or [])[:_MAX_RANGES]

    def delete(self, key: Key) -> None:
        """Delete a ServiceCIDR if it exists."""
        self._raw_cidrs.pop(key, None)

    def replace(self, objects: Iterable[Object]) -> None:
        """Discard all known ServiceCIDRs and store ``objects`` instead, as after a relist."""
        self._raw_cidrs.clear()
        for obj in objects:
            self.put(obj)

    def ranges(self, family: Family, networks: Sequence[str]) -> tuple[str, ...]:
        """Return one IP family's usable CIDRs, sorted and collapsed into as few as possible."""
        texts = (text for texts in self._raw_cidrs.values() for text in texts)
        parsed = (parse_cidr(text) for text in texts if not _why_ignored(text, networks))
        usable = [cidr[1] for cidr in parsed if cidr and cidr[0] is family]
        return tuple(collapse_cidrs(family, usable))

    def problems(self, networks: Sequence[str]) -> dict[Key, tuple[Problem, ...]]:
        """Map every ServiceCIDR to its problems, one for each CIDR that is ignored."""
        return {
            key: make_problems(
                key, [why for text in texts if (why := _why_ignored(text, networks))]
            )
            for key, texts in self._raw_cidrs.items()
        }


def _why_ignored(text: str, networks: Sequence[str]) -> str:
    """Return the reason for ignoring a CIDR, or "" if it is usable."""
    parsed = parse_cidr(text)
    if parsed is None:
        return f"invalid CIDR {text[:80]!r}"
    family, cidr = parsed
    if prefix_length(cidr) < _MIN_PREFIX_LENGTH[family]:
        return f"CIDR {cidr} is larger than /{_MIN_PREFIX_LENGTH[family]}"
    service_range = ipaddress.ip_network(cidr)
    for network in networks:
        if service_range.overlaps(ipaddress.ip_network(network)):
            return f"CIDR {cidr} overlaps {network}, which is used by this node or by pods"
    return ""
