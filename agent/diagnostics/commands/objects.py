"""Take a snapshot of the Services, EndpointSlices and Nodes in manifests or the API server."""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

import msgspec

from agent import logs
from agent.cluster.api_source import ApiSource
from agent.cluster.manifest_parser import ManifestError
from agent.cluster.manifest_source import load
from agent.cluster.objects import (
    ANNOTATION_FAILOVER,
    REQUIRED_KINDS,
    EndpointSlice,
    Kind,
    Node,
    Service,
    key_of,
)
from agent.cluster.source import Event, ListReplaced, SourceError, SourceFailed, WatchObserver
from agent.config.settings import Config, address_policy, algorithm_policy
from agent.errors import InspectionError
from agent.state.node import NodeInfo, node_info
from agent.state.services import INVALID_ANNOTATION
from agent.state.store import Store
from agent.text import MAX_NAMES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.cluster.client import Client
    from agent.cluster.source import ObjectRejected

#: How long to wait for the API server to list each kind of object, in seconds.
LIST_TIMEOUT = 15.0
#: How long to wait before telling the user that the API server is slow.
SLOW_NOTICE_SECONDS = 2.5
#: How long to wait for the optional ServiceCIDR list once the required lists have arrived.
_OPTIONAL_TIMEOUT_SECONDS = 1.0
#: Problems that are only warnings, because the Service still gets its rules. Each is identified by
#: the ``reason`` of the Kubernetes Event that reports it.
_WARNING_REASONS = ("LoadBalancerOpen", "AddressConflict", INVALID_ANNOTATION)

#: A callback that shows the user a progress message or warning while a command runs.
Notify = Callable[[str], None]


class ApiUnavailableError(InspectionError):
    """Listing objects from the API server didn't succeed within the timeout."""


class Objects(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of the Kubernetes objects, with any problems found while loading them.

    Attributes:
        store: The Services and their endpoints.
        node: Details of this node's Node object, or an empty ``NodeInfo`` if it wasn't found.
        source: ``the manifests`` or ``the API server``, for use in messages.
        no_cluster_ip_reasons: Maps each Service (``namespace/name``) without a cluster IP to the
            reason, such as being headless.
        failover_annotations: Maps each Service (``namespace/name``) to the raw value of its
            ``onenth.dev/failover`` annotation, if it has one.
        invalid: Messages about objects, or parts of objects, that get no rules because of an error.
        warnings: Messages about Services that get rules despite a problem, such as an address
            conflict with another Service.
        unused: Messages about valid objects in the manifests that produce no rules, such as an
            EndpointSlice whose Service is missing.
        unreadable: A ``path: reason`` message for each manifest file that couldn't be read.
    """

    store: Store
    node: NodeInfo
    node_names: tuple[str, ...]
    source: str
    has_services: bool
    no_cluster_ip_reasons: dict[str, str]
    invalid: tuple[str, ...]
    warnings: tuple[str, ...]
    unused: tuple[str, ...] = ()
    unreadable: tuple[str, ...] = ()
    failover_annotations: dict[str, str] = {}

    @property
    def problems(self) -> tuple[str, ...]:
        """All messages about individual objects. Unreadable files aren't included."""
        return (*self.unused, *self.invalid, *self.warnings)


def has_source(config: Config) -> bool:
    """Return whether manifests, a kubeconfig or an API server URL are explicitly configured."""
    return bool(config.manifests or config.client_connection.kubeconfig or config.api_server)


def read_objects(config: Config, notify: Notify, mode: Callable[[], str] | None = None) -> Objects:
    """Read the objects from the configured manifests, or else from the API server.

    Args:
        config: Specifies the source and the node name.
        notify: Called with a progress message if the API server is slow.
        mode: A callback that returns the proxy mode to assume instead of the configured one. The
            mode determines which load-balancing algorithms are available. The callback runs after
            the API requests, so that the caller can detect the mode while they are in flight.

    Raises:
        ApiUnavailableError: No list arrived from the API server for ``LIST_TIMEOUT`` seconds.
        InspectionError: The manifests or the API server can't be read.
    """
    client = None if config.manifests else _make_client(config)
    lists = _list_cluster(client, config, notify) if client else {}
    algorithms = algorithm_policy(config.with_mode(mode()) if mode else config)
    addresses = address_policy(config, client.addresses() if client else ())
    store = Store(node_name(config), addresses, algorithms)

    if config.manifests:
        objects = read_manifests(config.manifests, store)
        # Don't continue with a partial set, or the unread objects would appear to be deleted.
        if objects.unreadable:
            raise InspectionError("; ".join(objects.unreadable))
        return objects

    if cidrs := lists.get(Kind.SERVICE_CIDR):
        store.service_cidrs.replace(cidrs.objects)
    return _load_into_store(
        store,
        services=cast("Sequence[Service]", lists[Kind.SERVICE].objects),
        slices=cast("Sequence[EndpointSlice]", lists[Kind.SLICE].objects),
        nodes=cast("Sequence[Node]", lists[Kind.NODE].objects),
        rejected=[obj for kind in REQUIRED_KINDS for obj in lists[kind].rejected],
        source="the API server",
    )


def read_manifests(paths: Sequence[str], store: Store) -> Objects:
    """Load manifest files and directories into an empty store.

    Files that can't be parsed are listed in the result's ``unreadable``.

    Raises:
        InspectionError: A path doesn't exist.
    """
    try:
        manifests = load(paths)
    except ManifestError as error:
        raise InspectionError(str(error)) from error
    store.service_cidrs.replace(manifests.service_cidrs)
    objects = _load_into_store(
        store,
        services=manifests.services,
        slices=manifests.slices,
        nodes=manifests.nodes,
        rejected=manifests.rejected,
        source="the manifests",
    )
    return msgspec.structs.replace(
        objects,
        unused=tuple(map(str, manifests.unused)),
        unreadable=tuple(f"{file.key}: {file.reason}" for file in manifests.unreadable),
    )


def _load_into_store(
    store: Store,
    *,
    services: Sequence[Service],
    slices: Sequence[EndpointSlice],
    nodes: Sequence[Node],
    rejected: Sequence[ObjectRejected],
    source: str,
) -> Objects:
    invalid = [f"{obj.kind.value} {obj.key}: {obj.reason}" for obj in rejected]
    warnings: list[str] = []
    for kind, change in (
        (Kind.SERVICE, store.replace_services(services)),
        (Kind.SLICE, store.replace_slices(slices)),
    ):
        for problem in change.all_problems():
            messages = warnings if problem.event in _WARNING_REASONS else invalid
            messages.append(f"{kind.value} {problem.key}: {problem.text}")
    invalid += [f"Service {key}: {reason}" for key, (_, reason) in store.oversized.items()]

    reasons = {str(key_of(service)): _no_cluster_ip_reason(service) for service in services}
    matching_nodes = (node_info(node) for node in nodes if node.metadata.name == store.node_name)
    return Objects(
        store=store,
        node=next(matching_nodes, NodeInfo()),
        node_names=tuple(node.metadata.name for node in nodes),
        source=source,
        has_services=bool(services),
        no_cluster_ip_reasons={service: reason for service, reason in reasons.items() if reason},
        invalid=tuple(dict.fromkeys(invalid)),
        warnings=tuple(warnings),
        failover_annotations={
            str(key_of(service)): text
            for service in services
            if (text := (service.metadata.annotations or {}).get(ANNOTATION_FAILOVER))
        },
    )


def _no_cluster_ip_reason(service: Service) -> str:
    """Return why a Service has no cluster IP, or an empty string if it has one."""
    if service.spec.type == "ExternalName":
        return "it is an ExternalName Service, which is a DNS name without rules"
    if service.spec.cluster_ip == "None":
        return "it is headless: clients connect to its endpoints directly, without rules"
    return "" if service.spec.cluster_ip else "it has no cluster IP yet"


class _LastError(WatchObserver):
    """Remembers the most recent API error, so that a timeout can be explained."""

    error: Exception | None = None

    def retrying(self, kind: Kind, error: Exception) -> None:  # noqa: ARG002  override
        """Record the error that caused a request to be retried."""
        self.error = error


def _make_client(config: Config) -> Client:
    """Load a configured kubeconfig as the agent would, or else find credentials as kubectl does."""
    from agent.cluster.client import Client, make_client  # noqa: PLC0415  saves 20 MB if unused
    from agent.diagnostics.kubeconfig import load_context  # noqa: PLC0415

    url = config.api_server
    try:
        if path := config.client_connection.kubeconfig:
            return make_client(path, api_server=url, tls_server_name=config.tls_server_name)
        context = load_context("", "")
        return Client(lambda: context.log_in(url), url, config.tls_server_name)
    except SourceError as error:
        raise InspectionError(str(error)) from error


def _list_cluster(client: Client, config: Config, notify: Notify) -> dict[Kind, ListReplaced]:
    """List each kind of object from the API server. ServiceCIDRs may be missing from the result.

    Not every proxy mode needs ServiceCIDRs, but they are always requested because the node's mode
    isn't known yet.
    """
    events: queue.SimpleQueue[Event] = queue.SimpleQueue()
    observer = _LastError()
    server = f"the API server at {client.url}"
    slow_notice = threading.Timer(
        SLOW_NOTICE_SECONDS,
        lambda: notify(f"waiting for {server}: {observer.error or 'no response yet'}"),
    )

    lists: dict[Kind, ListReplaced] = {}
    with logs.silenced():  # Errors are reported through the exceptions below.
        source = ApiSource(
            client, node_name=node_name(config), observer=observer, service_cidrs=True
        )
        source.start(events.put)
        slow_notice.start()
        try:
            while not lists.keys() >= {*REQUIRED_KINDS}:
                event = events.get(timeout=LIST_TIMEOUT)
                if isinstance(event, SourceFailed):
                    raise InspectionError(str(event.error)) from event.error
                if isinstance(event, ListReplaced):
                    lists[event.kind] = event
            if Kind.SERVICE_CIDR not in lists:
                lists |= _wait_for_service_cidrs(events)
        except queue.Empty:
            raise ApiUnavailableError(
                f"{server} did not respond within {LIST_TIMEOUT:g} s:"
                f" {observer.error or 'timed out'}."
                " Check that it is running and reachable from here (--api-server overrides the"
                " address), or use --manifests"
            ) from observer.error
        finally:
            slow_notice.cancel()
            source.stop()
    return lists


def _wait_for_service_cidrs(events: queue.SimpleQueue[Event]) -> dict[Kind, ListReplaced]:
    """Wait briefly for the ServiceCIDR list, and return an empty dict if it doesn't arrive."""
    deadline = time.monotonic() + _OPTIONAL_TIMEOUT_SECONDS
    with contextlib.suppress(queue.Empty):
        while (remaining := deadline - time.monotonic()) > 0:
            event = events.get(timeout=remaining)
            if isinstance(event, ListReplaced) and event.kind is Kind.SERVICE_CIDR:
                return {event.kind: event}
    return {}


def node_name(config: Config) -> str:
    """Return the configured node name, falling back to the lowercased hostname."""
    return config.hostname_override or os.uname().nodename.lower()


def node_warning(config: Config, objects: Objects) -> str:
    """Return a warning if this node's Node object wasn't found, or else an empty string."""
    name = node_name(config)
    names = objects.node_names
    if name in names:
        return ""

    unknown = "its zone, IPs and pod CIDR are unknown"
    existing = f"; existing: {', '.join(names[:MAX_NAMES])}" if names else ""
    missing = f"there is no Node {name} in {objects.source}"
    if config.hostname_override:
        return f"{missing}, so {unknown}; check --node-name{existing}"
    return (
        f"{missing} (the name defaults to the hostname), so {unknown}, and onenth cannot tell"
        f" which endpoints are local; set --node-name{existing}"
    )
