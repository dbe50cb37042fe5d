"""Read the ``onenth-failover`` nftables table, of which there is one per IP family.

The files in ``template/`` describe its sets. Unless noted otherwise, everything here raises
KernelError if a netlink request fails, and treats a missing set as empty.
"""

import re
import time
from collections.abc import Collection, Iterable, Sequence
from importlib import resources
from itertools import islice

from agent.addresses import Family
from agent.failover.table import sets
from agent.failover.table.sets import DynamicSet, Element
from agent.linux import nftables_netlink
from agent.linux.netlink import NetlinkSocket
from agent.linux.nftables_sets import NftSet, SetKey
from agent.proxy.state.model import FAILOVER_TABLE

_INCLUDE = re.compile(r'^include "(?P<name>.+)"$', re.MULTILINE)


def read_template() -> str:
    """Return ``table.nft`` with the files that it includes, for ``rules.replace_table``."""
    directory = resources.files("agent.failover.table") / "template"

    def read(name: str) -> str:
        return (directory / name).read_text("utf-8")

    return _INCLUDE.sub(lambda include: read(include["name"]), read("table.nft"))


class FailoverTable:
    """Reads the static sets of one IP family's failover table."""

    def __init__(self, family: Family) -> None:
        self.family = family

    def elements(self) -> set[Element]:
        """Return the elements of all static sets: those filled by the agent, not by rules."""
        with NetlinkSocket() as sock:
            return {(name, key) for name in sets.STATIC_SETS for key in self._set(name).read(sock)}

    def has(self, element: Element) -> bool:
        """Return whether a static set has an element."""
        name, key = element
        with NetlinkSocket() as sock:
            return key in self._set(name).expirations(sock, [key])

    def _set(self, name: str) -> NftSet:
        return NftSet(self.family, FAILOVER_TABLE, name, *sets.STATIC_SETS[name])


def fast_open_connections(family: Family) -> Collection[SetKey]:
    """Return the TCP Fast Open connections whose SYN carried data and has had no reply yet.

    Each key is ``(client IP, client port, destination IP, destination port)``.
    """
    return read_keys(family, sets.FAST_OPEN.name, (str, int, str, int))


def read_keys(family: Family, name: str, fields: Sequence[type]) -> dict[SetKey, float]:
    """Map each key in the named set to the seconds until it expires.

    ``fields`` gives the type of each part of the key: ``str`` for an IP, or ``int`` for a port.
    """
    if not nftables_netlink.has_table(family, FAILOVER_TABLE):
        return {}
    with NetlinkSocket() as sock:
        return NftSet(family, FAILOVER_TABLE, name, fields).read(sock)


class ReplyReader:
    """Reads the sets in which the failover rules record whether endpoints reply to clients."""

    def __init__(self, sock: NetlinkSocket) -> None:
        self._socket = sock

    def unresponsive(self, family: Family, limit: int) -> dict[str, float]:
        """Map each unresponsive endpoint IP to how long it has been unresponsive, in seconds.

        An endpoint is unresponsive if it hasn't replied since a client sent it a SYN or UDP
        request, or since its ACK became overdue. The duration starts over after five seconds, when
        the IP's set element expires.

        Stops at ``limit`` IPs. That abandons the netlink dump partway through, so the socket can't
        be reused.
        """
        unresponsive_set = NftSet(family, FAILOVER_TABLE, sets.UNRESPONSIVE.name, (str,))
        entries = islice(unresponsive_set.scan(self._socket), limit)
        return {str(ip): sets.UNRESPONSIVE.seconds - ttl for (ip,), ttl, _ in entries}

    def connections(self, family: Family, source: DynamicSet) -> dict[SetKey, float]:
        """Map each connection in a set, such as ``stalled``, to when a rule last added it.

        Keys are ``(client IP, client port, destination IP, destination port)``, and times are
        monotonic. A connection stays listed until its element expires, even if it has recovered.
        """
        nft_set = NftSet(family, FAILOVER_TABLE, source.name, (str, int, str, int))
        now = time.monotonic()
        return {key: now - (source.seconds - ttl) for key, ttl, _ in nft_set.scan(self._socket)}

    def endpoints(self, family: Family, source: DynamicSet, ips: Iterable[str]) -> dict[str, float]:
        """Map each of ``ips`` that is in a set to the monotonic time when a rule added it."""
        nft_set = NftSet(family, FAILOVER_TABLE, source.name, (str,))
        elements = nft_set.expirations(self._socket, [(ip,) for ip in ips])
        now = time.monotonic()
        return {str(ip): now - (source.seconds - ttl) for (ip,), ttl in elements.items()}

    def has_replied(self, ips: Collection[str], since: float) -> bool:
        """Return whether any of ``ips`` has replied to a client after the monotonic time ``since``.

        The rules record an IP's replies only once every 0.2 s, so one just after ``since`` can be
        missed.
        """
        # A reply arrived at ``now - age``, where its age is the set's timeout minus the element's
        # remaining time. Read the clock before querying the set, so that a slow query can't make a
        # reply look more recent than it is.
        now = time.monotonic()
        for family in Family:
            keys = [(ip,) for ip in ips if Family.of(ip) is family]
            last_reply_set = NftSet(family, FAILOVER_TABLE, sets.LAST_REPLY.name, (str,))
            for ttl in last_reply_set.expirations(self._socket, keys).values():
                if now - (sets.LAST_REPLY.seconds - ttl) > since:
                    return True
        return False
