"""Recognize the IP sets of kube-proxy's ipvs mode.

iptables mode takes them as the sign that ipvs mode's chains may exist, and removes those chains.
``agent.migration.ipvs`` then removes the sets.
"""

from __future__ import annotations

from agent.addresses import Family
from agent.linux import ip_sets

#: The name of each of kube-proxy's IP sets starts with ``KUBE-`` (``KUBE-6-`` for IPv6), followed
#: by one of these. Matching on ``KUBE-`` alone would also catch kube-router's sets, such as
#: ``KUBE-SRC-*``.
_SET_PREFIXES = (
    "LOOP-BACK",
    "CLUSTER-IP",
    "EXTERNAL-IP",
    "LOAD-BALANCER",
    "NODE-PORT",
    "HEALTH-CHECK",
    "IPVS-IPS",
)


def ipvs_set_names(family: Family) -> list[str]:
    """Return the names of kube-proxy's IP sets. Raises KernelError if they can't be listed."""
    prefix = "KUBE-" if family is Family.V4 else "KUBE-6-"
    prefixes = tuple(prefix + suffix for suffix in _SET_PREFIXES)
    return [name for name in ip_sets.names() if name.startswith(prefixes)]
