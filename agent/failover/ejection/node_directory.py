"""A cache of every node's IP addresses, which the agent needs to check whether nodes are alive.

The IPs are fetched ahead of time, because the API server may be down by the time a node fails.
Watching all Nodes would send every status update to every agent. Instead, ``NodeDirectory``
periodically lists them as a Table (the columns that kubectl prints), which is 1/40 the size of the
full objects. In between, it looks up individual Nodes by name on request.

Lookups are queued and run in batches, with a growing delay between them. If a lookup has been
queued for too many batches, all Nodes are listed early to clear the backlog.

Every agent sees the same node join or die at the same moment. So the larger the cluster, the longer
each agent waits, at random, before it asks. The whole cluster's request rate then stays the same.

Node names come from EndpointSlices, where a tenant could put any number of bogus ones. To protect
the API server, each batch allows only a few lookups that leave the cache unchanged.

Tables: https://kubernetes.io/docs/reference/using-api/api-concepts/#receiving-resources-as-tables
"""

import math
import random
import threading
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from agent import logs, monotonic
from agent.backoff import backoff_delay
from agent.proxy.cluster.api_errors import MalformedResponseError
from agent.proxy.cluster.deep_json import decode_json
from agent.proxy.cluster.objects import Kind, Node, Struct
from agent.proxy.cluster.source import ApiError
from agent.proxy.cluster.watch_decoder import read_list

if TYPE_CHECKING:
    from agent.proxy.cluster.client import Client

log = logs.get(component=__name__)

#: Maps each node's name to its InternalIPs followed by its ExternalIPs. The IPs aren't validated.
NodeAddresses = dict[str, tuple[str, ...]]

#: Connect and read timeouts, in seconds.
_TIMEOUTS = (10.0, 30.0)
#: Bounds of the delay between batches, which doubles after each batch.
_MIN_BACKOFF_SECONDS = 1.0
_MAX_BACKOFF_SECONDS = 15.0
#: The backoff starts over after this long with nothing to do.
_BACKOFF_RESET_SECONDS = 30.0
#: Maximum number of lookups, and of those that change nothing, per batch. Cached and uncached node
#: names each get their own quota, so that a flood of bogus names can't delay the lookups of cached
#: nodes.
_MAX_LOOKUPS = 25
_MAX_LOOKUPS_IN_LARGE_CLUSTER = 5
_MAX_NO_OP_LOOKUPS = 2
#: List all Nodes once a lookup has waited this many batches (two minutes in a small cluster).
_MAX_WAIT_BATCHES = 8
#: Maximum number of queued lookups. Further lookups are dropped, which is safe because a backlog
#: this large causes all Nodes to be listed anyway.
_MAX_PENDING = 10_000
#: More unresponsive nodes than this suggest an outage. One list then replaces their lookups.
_MAX_RECHECKS = 10
#: All Nodes are relisted at this interval, to catch unnoticed IP changes.
#: Normally, a node with a new IP stops replying to the agent's pings, which triggers a lookup. But
#: if another machine has taken over the old IP, that machine replies, and no lookup happens.
_RELIST_INTERVAL_SECONDS = 450.0
#: Above this many Nodes, the relist interval grows in proportion, and batches get smaller. The
#: whole cluster then makes 13 periodic lists a minute, whatever its size.
_LARGE_CLUSTER_NODES = 100
#: How many agents per second start a batch, and an early list, if all of them want to at once.
_CLUSTER_BATCH_RATE = 50
_CLUSTER_LIST_RATE = 2
#: With at most this many Nodes, it is cheap enough to fetch the full objects of all of them, and
#: for all agents to ask at once.
_SMALL_CLUSTER_NODES = 25
#: Limits on what is cached per Node, since the API server doesn't validate a Node's addresses.
_MAX_ADDRESSES = 256
_MAX_ADDRESS_CHARS = 45
_CONTROL_PLANE = "node-role.kubernetes.io/control-plane"


class _Column(Struct, frozen=True):
    name: str


class _Row(Struct, frozen=True):
    cells: list[object]


class _Table(Struct, frozen=True):
    kind: str = ""
    column_definitions: list[_Column] | None = None
    rows: list[_Row] | None = None


_TABLE = msgspec.json.Decoder(_Table)


class NodeDirectory:
    """Keeps node IPs up to date from a background thread.

    If ``client`` is None, nothing is fetched, and the caller supplies the Nodes with ``replace``.

    Attributes:
        addresses: The last known IPs. The dict is replaced on every change, never mutated.
        is_failing: Whether the last batch ended with a failed request.
    """

    def __init__(self, client: Client | None) -> None:
        self.addresses: NodeAddresses = {}
        self.is_failing = False
        self._client = client
        self._lock = threading.Lock()
        #: The number of successful batches, which is the clock for the deadlines in ``_pending``.
        #: Failed batches don't count, so that an API server outage doesn't make lookups overdue.
        self._batch = 0
        #: Maps each queued node name to its deadline: the batch at which to list all Nodes instead.
        self._pending: dict[str, float] = {}
        self._rechecks: set[str] = set()
        self._wants_control_plane = False
        self._woken = monotonic.Event()
        self._stopping = monotonic.Event()
        self._next_list_at = 0.0
        #: This agent's place, from 0 to 1, in any period over which the agents spread their lists.
        self._phase = random.SystemRandom().random()

    def start(self) -> None:
        """Start the thread. It waits until a lookup is requested, then begins by listing Nodes."""
        if self._client:
            arguments = (self._client,)
            threading.Thread(target=self._run, args=arguments, name="nodes", daemon=True).start()

    def stop(self) -> None:
        """Tell the thread to exit. This doesn't interrupt or wait for a request in flight."""
        self._stopping.set()
        self._woken.set()

    def replace(self, nodes: Iterable[Node]) -> None:
        """Replace the cache with the IPs of ``nodes``. Used when running from manifest files."""
        self.addresses = _addresses_from_nodes(nodes)

    def look_up(self, name: str) -> None:
        """Queue a refresh of one Node's IPs. If the Node is gone, its cache entry is removed."""
        with self._lock:
            if len(self._pending) < _MAX_PENDING:
                deadline = self._batch + _MAX_WAIT_BATCHES
                self._pending[name] = min(deadline, self._pending.get(name, math.inf))
        self._woken.set()

    def recheck(self, name: str) -> None:
        """Queue a refresh of an unresponsive node's IPs. A list of all Nodes may replace it."""
        with self._lock:
            self._rechecks.add(name)
        self._woken.set()

    def look_up_control_plane(self) -> None:
        """Queue a refresh of the IPs of all Nodes that have the control-plane role label."""
        self._wants_control_plane = True
        self._woken.set()

    def _run(self, client: Client) -> None:
        self._woken.wait()
        batches = 0  # since the backoff was last reset
        while not self._stopping.is_set():
            self._woken.clear()
            self._run_batch(client)
            delay = backoff_delay(
                batches, initial=_MIN_BACKOFF_SECONDS, maximum=_MAX_BACKOFF_SECONDS
            )
            spread = self._spread_seconds(_CLUSTER_BATCH_RATE)
            if self._stopping.wait(max(delay, spread)):
                return

            # If there is nothing to do, sleep until the next lookup or periodic list.
            idle_since = time.monotonic()
            if not (self._pending or self._rechecks or self.is_failing):
                self._woken.wait(self._next_list_at - idle_since)
            batches = 0 if time.monotonic() - idle_since > _BACKOFF_RESET_SECONDS else batches + 1
            if spread:
                self._stopping.wait(random.SystemRandom().uniform(0, spread))

    def _spread_seconds(self, rate: float) -> float:
        """Return how long it takes all agents to make one request each, at ``rate`` per second."""
        return max(0, len(self.addresses) - _SMALL_CLUSTER_NODES) / rate

    def _list_early(self) -> None:
        delay = self._phase * self._spread_seconds(_CLUSTER_LIST_RATE)
        self._next_list_at = min(self._next_list_at, time.monotonic() + delay)

    def _run_batch(self, client: Client) -> None:
        with self._lock:
            names = sorted(self._pending, key=self._pending.__getitem__)
            if names and self._pending[names[0]] <= self._batch:
                self._list_early()
            rechecks = list(self._rechecks.difference(names))
        wants_control_plane, self._wants_control_plane = self._wants_control_plane, False
        known = [name for name in names if name in self.addresses]
        unknown = [name for name in names if name not in self.addresses]

        try:
            if time.monotonic() >= self._next_list_at:
                self._read_all(client, names, wants_control_plane=wants_control_plane)
            else:
                self._read_by_name(client, known + rechecks)
                self._read_by_name(client, unknown)
                if wants_control_plane:
                    self._publish(
                        self.addresses | _list_full_nodes(client, label_selector=_CONTROL_PLANE)
                    )
            with self._lock:
                if len(self._rechecks) > _MAX_RECHECKS:
                    self._rechecks.clear()
                    self._list_early()
        except ApiError as error:
            if wants_control_plane:
                self.look_up_control_plane()
            if not self.is_failing:
                log.warning(
                    "cannot read node addresses, retrying",
                    error=str(error),
                    effect="a node whose address is unknown cannot be ejected",
                    remedy="check that the API server is up and the agent is allowed to list Nodes",
                )
            self.is_failing = True
            self._stopping.wait(error.retry_after)
        else:
            self.is_failing = False
            self._batch += 1

    def _read_by_name(self, client: Client, names: list[str]) -> None:
        """Read as many of these Nodes as one batch allows. The rest stay pending."""
        no_ops = 0
        is_large = len(self.addresses) > _LARGE_CLUSTER_NODES
        for name in names[: _MAX_LOOKUPS_IN_LARGE_CLUSTER if is_large else _MAX_LOOKUPS]:
            if no_ops == _MAX_NO_OP_LOOKUPS or self._stopping.is_set():
                return
            found = _list_full_nodes(client, field_selector=f"metadata.name={name}")
            with self._lock:
                self._pending.pop(name, None)
                self._rechecks.discard(name)
            others = {other: ips for other, ips in self.addresses.items() if other != name}
            if not self._publish(others | found):
                no_ops += 1

    def _read_all(self, client: Client, requested: list[str], *, wants_control_plane: bool) -> None:
        """List all Nodes, and dequeue the pending lookups that the list has made unnecessary."""
        previous = self.addresses
        rows, complete = _list_all(client)
        listed = {name: _merge_row(row, previous.get(name, ())) for name, row in rows.items()}

        # The endpoints of the ``kubernetes`` Service have no ``nodeName``, so the agent finds their
        # Nodes by IP. On a dual-stack Node, that IP may be missing from the Table.
        if rows and (wants_control_plane or listed != previous):
            complete = _list_full_nodes(client, label_selector=_CONTROL_PLANE)
        listed |= complete

        # The first interval varies, to separate agents that started together.
        interval = _RELIST_INTERVAL_SECONDS * max(1, len(listed) / _LARGE_CLUSTER_NODES)
        if not previous:
            interval *= (2 + 2 * self._phase) / 3
        self._next_list_at = time.monotonic() + interval

        with self._lock:
            for name in {*requested, *listed} & self._pending.keys():
                if name in previous and name in rows and name not in complete:
                    # A Table row shows only the first IP of each type, so the node's other cached
                    # IPs may still be stale. Keep the lookup queued, but remove its deadline, since
                    # listing all Nodes again wouldn't help.
                    self._pending[name] = math.inf
                else:
                    del self._pending[name]
        self._publish(listed)

    def _publish(self, addresses: NodeAddresses) -> bool:
        """Replace the addresses if they differ, and return whether they did."""
        has_changed = addresses != self.addresses
        if has_changed:
            self.addresses = addresses
        return has_changed


def _merge_row(row: tuple[str, ...], previous: tuple[str, ...]) -> tuple[str, ...]:
    """Choose between the IPs in a node's Table row and its previously cached IPs.

    A row has only the first InternalIP and ExternalIP, so the cached IPs may be more complete. Keep
    the cached IPs if they start with the same IP as the row and include all of the row's IPs.
    """
    is_unchanged = row[:1] == previous[:1] and set(row) <= set(previous)
    return previous if is_unchanged else row


def _list_all(client: Client) -> tuple[NodeAddresses, NodeAddresses]:
    """List all Nodes, and return their IPs as ``(rows, complete)``, one of which is empty.

    ``rows`` comes from a Table, which shows only the first InternalIP and ExternalIP. ``complete``
    comes from full objects.
    """
    # resourceVersion=0 lets the API server respond from its watch cache.
    with client.list_table(Kind.NODE, _TIMEOUTS, resource_version="0") as response:
        body = response.read(decode_content=True)
    try:
        table = decode_json(_TABLE.decode, body)
    except ValueError as error:
        raise MalformedResponseError(f"invalid Table response for Nodes: {error}") from error
    if table.kind != "Table":
        return {}, _addresses_from_nodes(read_list(Kind.NODE, [body]).objects)
    rows = _addresses_from_table(table)
    return (rows, {}) if len(rows) > _SMALL_CLUSTER_NODES else ({}, _list_full_nodes(client))


def _list_full_nodes(client: Client, **selector: str) -> NodeAddresses:
    """Fetch the full Node objects that match a label or field selector, and return their IPs."""
    with client.list(Kind.NODE, _TIMEOUTS, resource_version="0", **selector) as response:
        return _addresses_from_nodes(
            read_list(Kind.NODE, response.stream(decode_content=True)).objects
        )


def _addresses_from_table(table: _Table) -> NodeAddresses:
    """Return the addresses in the columns that ``kubectl get nodes -o wide`` prints."""
    columns = [column.name for column in table.column_definitions or ()]
    addresses = {}
    for row in table.rows or ():
        cells = dict(zip(columns, map(str, row.cells), strict=False))
        ips = (cells.get("Internal-IP"), cells.get("External-IP"))
        addresses[cells.get("Name", "")] = _within_limits(ip for ip in ips if ip and ip != "<none>")
    return addresses


def _addresses_from_nodes(nodes: Iterable[object]) -> NodeAddresses:
    addresses = {}
    for node in nodes:
        if isinstance(node, Node) and node.status:
            listed = node.status.addresses or ()
            internal = [entry.address for entry in listed if entry.type == "InternalIP"]
            external = [entry.address for entry in listed if entry.type == "ExternalIP"]
            addresses[node.metadata.name] = _within_limits([*internal, *external])
    return addresses


def _within_limits(ips: Iterable[str]) -> tuple[str, ...]:
    return tuple(ip for ip in ips if len(ip) <= _MAX_ADDRESS_CHARS)[:_MAX_ADDRESSES]
