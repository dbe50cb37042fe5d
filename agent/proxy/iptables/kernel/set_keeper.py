"""Keep a client set for each sticky endpoint, and keep it large enough (see ``client_sets``).

A sync creates the sets that its rules need. A thread enlarges them, because clients keep arriving
during a long sync, and destroys those that are unused. On a node that has no sets, it never starts.
"""

import errno
import threading
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from agent import logs
from agent.addresses import Family
from agent.errors import KernelError, NetlinkError, RestoreError, error_from_errno
from agent.linux import ip_sets
from agent.linux.worker import Worker
from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.kernel import client_sets
from agent.proxy.iptables.rules.chain_names import client_set
from agent.proxy.iptables.rules.dispatch import Owner
from agent.proxy.iptables.rules.service_chains import add_to_set, match_set
from agent.proxy.iptables.sync.kernel_interface import Kernel, PortSets
from agent.proxy.iptables.syntax.rule import rule

_NET = Path("/proc/thread-self/net")
_POLL_SECONDS = 0.5
#: Every new client takes a packet, so no set can fill up until the node has received this many.
_PACKETS_PER_SCAN = 200
#: The time between scans on a quiet node, and while an unused set is yet to be destroyed.
_SCAN_SECONDS = 30.0
_RETRY_SECONDS = 1.5
#: How long a set outlives its last rule. iptables-save reads the rules first and looks up their
#: sets later, so another program's dump fails if one is destroyed in between.
_GRACE_SECONDS = 3.0
#: How many sets to destroy before looking for crowded ones again. Each can take 20 ms.
_SETS_PER_DESTRUCTION = 32


def _is_serving(use: ip_sets.SetUsage) -> bool:
    """Return whether a set's endpoint is still chosen by the kernel's rules.

    One rule adds clients to the set, and at least one more looks them up. The first alone is left
    when the endpoint has been taken out, but its chain is yet to be deleted.
    """
    return use.references > 1


def _received_packets(family: Family) -> int:
    """Count the IP packets that this node has received or forwarded. Raises OSError."""
    if family is Family.V6:
        counters = dict(map(str.split, (_NET / "snmp6").read_text("ascii").splitlines()))
        return int(counters["Ip6InReceives"])
    names, counts, *_ = map(str.split, (_NET / "snmp").read_text("ascii").splitlines())
    return int(counts[names.index("InReceives")])


class SetKeeper(Worker):
    """Implements ``ClientSets`` from ``sync.kernel_interface`` for one IP family."""

    cpu_share = 0.05

    def __init__(self, family: Family, kernel: Kernel) -> None:
        super().__init__("client-sets", "cannot maintain IP sets, retrying")
        self._family = family
        self._kernel = kernel
        self._test_set = client_set("probe", family)  # tests the kernel, so no rule ever keeps it
        self._is_supported: bool | None = None  # None until a Service needs a set
        self._is_started = False
        self._failed: Collection[str] = ()
        self._ports: dict[Key, PortSets] = {}
        #: How many clients each busy port had when it last had sets.
        self._demand: dict[Owner, int] = {}

        #: Keeps the thread from destroying a set that a sync has just found a use for.
        self._lock = threading.Lock()
        self._wanted: dict[str, Owner] = {}
        #: The wanted sets that exist, and whose clients are their endpoint's current ones.
        self._ready: set[str] = set()
        self._usages: dict[str, ip_sets.SetUsage] = {}  # as of the last scan
        self._released_at: dict[str, float] = {}  # when a scan first found no rule for a set
        self._scan_at = 0.0
        self._packets = 0

    # The main thread ---------------------------------------------------------------------

    def may_have(self, name: str) -> bool:
        """Return whether rules may name this set, which is so unless it has just failed."""
        return self._is_supported is not False and name not in self._failed

    def refresh(self) -> None:
        """Find out which sets exist, and which of them the kernel's rules look clients up in.

        Those keep their clients, whatever an earlier agent or a failed sync meant to write.
        """
        with self._lock:
            try:
                self._usages = client_sets.usages(self._family)
            except KernelError as error:
                if error.is_transient:  # otherwise, this node has no use of IP sets
                    raise
            self._ready &= self._usages.keys()
            self._ready |= {name for name, use in self._usages.items() if _is_serving(use)}

    def provide(self, services: Mapping[Key, PortSets]) -> set[Key]:
        """Create the sets that these Services need, and return those that can't have them all."""
        with self._lock:
            for key, ports in services.items():
                self._replace(key, ports)
            self._ready &= self._wanted.keys()  # if an endpoint returns, its clients have moved on
            self._failed = self._create_missing()

        if self._ready or self._usages:
            if not self._is_started:
                self._is_started = True
                self.start()
            self.wake()
        return {self._wanted[name][0] for name in self._failed}

    def has_lost_set(self) -> bool:
        """Return whether another program has destroyed a set since ``provide``."""
        return bool(self._ready) and not self._ready.issubset(ip_sets.names())

    def crowded(self) -> set[str]:
        """Return the sets that are as large as they get, and have begun to refuse clients."""
        return {name for name, use in self._usages.items() if use.members > client_sets.MAX_CLIENTS}

    def _replace(self, key: Key, ports: PortSets) -> None:
        before = self._ports.pop(key, {})
        if ports:
            self._ports[key] = ports

        for owner in before.keys() | ports.keys():
            old, new = set(before.get(owner, ())), set(ports.get(owner, ()))
            self._remember_demand(owner, (old | new) & self._ready)
            for name in old - new:
                del self._wanted[name]
                self._scan_at = 0.0
            self._wanted |= dict.fromkeys(new, owner)

    def _remember_demand(self, owner: Owner, names: Collection[str]) -> None:
        """Note a port's number of clients. It outlasts a time without endpoints, as they do."""
        clients = sum(self._usages[name].members for name in names if name in self._usages)
        if client_sets.buckets_for(clients) > client_sets.buckets_for(0):
            self._demand[owner] = clients
        elif names:
            self._demand.pop(owner, None)

    def _create_missing(self) -> Collection[str]:
        """Create each set for its share of its port's clients, and return those that failed."""
        if self._wanted and not self._can_use_sets():
            return set(self._wanted)

        sizes = {}
        for name in self._wanted.keys() - self._ready:
            owner = self._wanted[name]
            endpoints = len(self._ports[owner[0]][owner])
            sizes[name] = client_sets.buckets_for(self._demand.get(owner, 0) // endpoints)
        errors = client_sets.create(self._family, sizes) if sizes else {}
        self._ready |= sizes.keys() - errors.keys()

        for service, error in {self._wanted[name][0]: why for name, why in errors.items()}.items():
            effect = "some of its endpoints remember only their last 100 clients"
            text = "cannot create an IP set for session affinity"
            logs.get().warning(text, service=str(service), error=str(error), effect=effect)
        return errors.keys()

    def _can_use_sets(self) -> bool:
        """Test once whether rules can use sets. Raises a transient error, to be asked again."""
        if self._is_supported is None:
            try:
                self._write_sample_rule()
            except KernelError as error:
                if error.is_transient:
                    raise
                text = "session affinity without IP sets"
                logs.get().info(text, family=self._family.value, reason=str(error))
                self._is_supported = False
            else:
                self._is_supported = True
        return self._is_supported

    def _write_sample_rule(self) -> None:
        name = next(iter(self._ready), self._test_set)
        if name not in self._ready:
            if errors := client_sets.create(self._family, {name: client_sets.buckets_for(0)}):
                raise errors[name]
            self._usages = client_sets.usages(self._family)  # so that the thread destroys it
        try:
            self._kernel.check_rules("filter", [rule(match_set(name), to=add_to_set(name, 1))])
        except RestoreError as error:
            if name in ip_sets.names():
                raise
            raise error_from_errno(f"testing IP set {name}", errno.EAGAIN) from error  # destroyed

    # The thread --------------------------------------------------------------------------

    def run_once(self) -> float | None:
        """Enlarge the sets that are filling up and destroy unused ones, if there can be any."""
        packets = _received_packets(self._family)
        if time.monotonic() < self._scan_at and packets - self._packets < _PACKETS_PER_SCAN:
            return _POLL_SECONDS
        self._packets = packets
        self._scan_at = time.monotonic() + _SCAN_SECONDS
        self._usages = usages = client_sets.usages(self._family)

        try:
            for name, use in usages.items():
                size = client_sets.buckets_for(use.members)
                is_needed = name in self._ready or _is_serving(use)
                if size > use.buckets and is_needed and not self.is_stopping:
                    self._enlarge(name, size)
        finally:  # at the kernel's limit on sets, this makes room for the next attempt
            has_more = self._destroy_unused()
        if has_more:
            return 0.0
        return _POLL_SECONDS if usages else None

    def _enlarge(self, name: str, buckets: int) -> None:
        try:
            client_sets.enlarge(self._family, name, buckets)
        except NetlinkError as error:
            self._scan_at = 0.0
            if error.number not in {errno.ENOENT, *ip_sets.BUSY_ERRORS}:
                raise

    def _destroy_unused(self) -> bool:
        """Destroy some of the unused sets, and return whether more are waiting."""
        now = time.monotonic()
        with self._lock:
            unused = self._usages.keys() - self._wanted.keys()
            released = (name for name in unused if not self._usages[name].references)
            self._released_at = {name: self._released_at.get(name, now) for name in released}
            due = [
                name
                for name, released_at in self._released_at.items()
                if now - released_at >= _GRACE_SECONDS or name == self._test_set
            ]
            if due:
                ip_sets.destroy(due[:_SETS_PER_DESTRUCTION])
        has_more = len(due) > _SETS_PER_DESTRUCTION
        if unused:
            delay = 0.0 if has_more else _RETRY_SECONDS
            self._scan_at = min(self._scan_at, time.monotonic() + delay)
        return has_more
