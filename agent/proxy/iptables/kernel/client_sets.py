"""Create, enlarge and destroy the IP sets that remember the clients of sticky Services.

``xt_recent`` remembers only 100 clients per endpoint. Each endpoint of a Service with session
affinity therefore also has an IP set of its clients, which packets fill. A set must exist before
the first rule that names it, and can only be destroyed once the kernel has released the last one.

A packet can't enlarge a set, and a client whose bucket already holds 12 others is silently not
added. So a set starts small, and is swapped for a larger one long before that is likely.

These functions raise KernelError if a request fails. ``set_keeper`` decides when to call them.
"""

import re
import time
from collections.abc import Container, Mapping

from pyroute2 import IPSet

from agent.addresses import Family
from agent.errors import KernelError, LeftoverError
from agent.linux import ip_sets
from agent.linux.pyroute2_query import query
from agent.proxy.iptables.rules.chain_names import client_set
from agent.text import abbreviate_list

#: The sizes of a set. The kernel needs about 16 bytes per bucket, and 64 per client.
_BUCKETS = (512, 4096, 32768)
#: With this many clients, or three per bucket, the largest set begins to refuse a few new ones.
MAX_CLIENTS = 100_000
#: Rules bring their own timeout. This one only sets how often the kernel scans the set for expired
#: clients: every three minutes, whereas 0 would mean every second.
_TIMEOUT_SECONDS = 86400
#: An endpoint's set, the one that replaces it in ``enlarge``, or the one that tests the kernel.
_OUR_NAME = re.compile(r"onenth[46]-([A-Z2-7]{16}|spare|probe)")
#: The kernel releases a set a little after iptables-nft has deleted its rules.
_RELEASE_SECONDS = 10.0
_RELEASE_POLL_SECONDS = 0.1


def usages(family: Family) -> dict[str, ip_sets.SetUsage]:
    """Describe each of an IP family's client sets. This loads no kernel module."""
    found, prefix = ip_sets.usages(_OUR_NAME.fullmatch), client_set("", family)
    return {name: use for name, use in found.items() if name.startswith(prefix)}


def buckets_for(clients: int) -> int:
    """Return the size of a set that has room for six times as many clients, or else the largest."""
    return next((size for size in _BUCKETS if 2 * clients <= size), _BUCKETS[-1])


def create(family: Family, buckets: Mapping[str, int]) -> dict[str, KernelError]:
    """Create empty sets of these sizes, and return the error for each that failed."""
    # A set may be left from before, or another program may have restored it at a newer revision.
    existing = buckets.keys() & ip_sets.names()
    if existing:
        ip_sets.destroy(existing)
        existing.intersection_update(ip_sets.names())
    errors = ip_sets.create(family, buckets, timeout=_TIMEOUT_SECONDS)
    if old := existing - errors.keys():  # one that is in use can only be emptied
        query("emptying IP sets", IPSet, lambda sock: [sock.flush(name) for name in old])
    return errors


def enlarge(family: Family, name: str, buckets: int) -> None:
    """Replace a set with a larger one that has the same clients."""
    spare = client_set("spare", family)
    if error := create(family, {spare: buckets}).get(spare):
        raise error

    ip_sets.copy_members(name, spare)
    query(f"enlarging IP set {name}", IPSet, lambda sock: sock.swap(name, spare))
    ip_sets.copy_members(spare, name)  # the clients that arrived during the first copy
    ip_sets.destroy([spare])


def destroy_when_released(family: Family, names: Container[str]) -> None:
    """Destroy sets whose rules have just been deleted. Raises LeftoverError if any stay in use."""
    deadline = time.monotonic() + _RELEASE_SECONDS
    while remaining := {name: use for name, use in usages(family).items() if name in names}:
        if time.monotonic() > deadline:
            raise LeftoverError(
                f"cannot destroy the IP sets {abbreviate_list(sorted(remaining))}, because"
                " another program uses them: look for its rule in iptables-save, or for its"
                " list:set in 'ipset save', and delete that"
            )
        if released := [name for name, use in remaining.items() if not use.references]:
            started = time.monotonic()
            ip_sets.destroy(released)
            deadline += time.monotonic() - started  # thousands of sets can take a minute
        time.sleep(_RELEASE_POLL_SECONDS)
