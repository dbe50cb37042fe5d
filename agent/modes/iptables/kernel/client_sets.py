"""Create, enlarge and destroy the IP sets that remember the clients of sticky Services.

``xt_recent`` remembers only 100 clients per endpoint. Each endpoint of a Service with session
affinity therefore also has a *client set*, which packets fill. A set must exist before the first
rule that names it, and can only be destroyed once the kernel has released the last one.

A packet can't enlarge a set, and a client whose bucket already holds 12 others is silently not
added. So a set starts small, and is swapped for a larger one long before that is likely.

These functions raise KernelError if a request fails. ``set_keeper`` decides when to call them.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import time
from typing import TYPE_CHECKING, Any

from pyroute2 import IPSet
from pyroute2 import NetlinkError as PyrouteError

from agent.errors import LeftoverError
from agent.kernel import ip_sets
from agent.kernel.netlink import FAMILIES
from agent.kernel.pyroute2_query import query
from agent.modes.iptables.rules.chain_names import client_set
from agent.text import abbreviate_list

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from agent.state.model import Family

#: The sizes of a set. The kernel needs about 16 bytes per bucket, and 64 per client.
_BUCKETS = (512, 4096, 32768)
#: With this many clients, or three per bucket, the largest set begins to refuse a few new ones.
MAX_CLIENTS = 100_000
#: Rules bring their own timeout. This one only sets how often the kernel scans the set for expired
#: clients: every three minutes, whereas 0 would mean every second.
_TIMEOUT_SECONDS = 86400
#: The buckets are the only limit. At ``maxelem``, every packet would scan the set, and be logged.
_MAXELEM = 1 << 24
#: The kernel releases a set a little after iptables-nft has deleted its rules.
_RELEASE_SECONDS = 10.0
_RELEASE_POLL_SECONDS = 0.1


def usages(family: Family) -> dict[str, ip_sets.SetUsage]:
    """Describe each of an IP family's client sets. This loads no kernel module."""
    return ip_sets.usages(client_set("", family))


def buckets_for(clients: int) -> int:
    """Return the size of a set that has room for six times as many clients, or else the largest."""
    return next((size for size in _BUCKETS if 2 * clients <= size), _BUCKETS[-1])


def create(family: Family, buckets: Mapping[str, int]) -> dict[str, str]:
    """Create empty sets of these sizes, and return the reason for each that failed."""

    def create_each(sock: Any) -> dict[str, str]:
        errors = {}
        for name, size in buckets.items():
            try:
                _create_empty(sock, family, name, size)
            except PyrouteError as error:
                errors[name] = str(error)
        return errors

    return query("creating IP sets", _open, create_each)


def enlarge(family: Family, name: str, buckets: int) -> None:
    """Replace a set with a larger one that has the same clients."""
    spare = client_set("spare", family)

    def replace(sock: Any) -> None:
        _create_empty(sock, family, spare, buckets)
        ip_sets.copy_members(name, spare)
        sock.swap(name, spare)
        ip_sets.copy_members(spare, name)  # the clients that arrived during the first copy
        sock.destroy(spare)

    query(f"enlarging IP set {name}", _open, replace)


def destroy(names: Iterable[str]) -> None:
    """Destroy sets, and skip those that are busy or already gone."""

    def destroy_each(sock: Any) -> None:
        for name in names:
            try:
                sock.destroy(name)
            except PyrouteError as error:
                if error.code not in {errno.ENOENT, *ip_sets.BUSY_ERRORS}:
                    raise

    query("destroying IP sets", _open, destroy_each)


def destroy_when_released(family: Family, names: Container[str]) -> None:
    """Destroy sets whose rules have just been deleted. Raises LeftoverError if any stay in use."""
    deadline = time.monotonic() + _RELEASE_SECONDS
    while remaining := {name: use for name, use in usages(family).items() if name in names}:
        if time.monotonic() > deadline:
            raise LeftoverError(
                f"cannot destroy the IP sets {abbreviate_list(sorted(remaining))}, because rules"
                " still use them: find those with 'iptables-save | grep onenth', and delete them"
            )
        if released := [name for name, use in remaining.items() if not use.references]:
            started = time.monotonic()
            destroy(released)
            deadline += time.monotonic() - started  # thousands of sets can take a minute
        time.sleep(_RELEASE_POLL_SECONDS)


def _open() -> Any:
    # An older ipset binary, such as Calico's, fails to list all sets if one has a newer revision
    # than it knows (projectcalico/calico#8372).
    return IPSet(attr_revision=0)


def _create_empty(sock: Any, family: Family, name: str, buckets: int) -> None:
    """Create a set, replacing any that is left from before or that another program has restored."""
    create_set = functools.partial(
        sock.create,
        name,
        family=FAMILIES[family],
        hashsize=buckets,
        maxelem=_MAXELEM,
        timeout=_TIMEOUT_SECONDS,
    )
    try:
        create_set()
    except PyrouteError as error:
        if error.code != errno.EEXIST:
            raise
        with contextlib.suppress(PyrouteError):  # a set that is in use can only be emptied
            sock.destroy(name)
        create_set(exclusive=False)  # fails if the old set is of another kind
        sock.flush(name)
