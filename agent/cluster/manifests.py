"""The objects of a set of manifest files, and the ones that produce no rules."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from agent.cluster.manifest_parser import ManifestObject
from agent.cluster.objects import (
    LABEL_HEADLESS,
    LABEL_PROXY_NAME,
    LABEL_SERVICE_NAME,
    EndpointSlice,
    Key,
    Kind,
    Node,
    Service,
    is_ours,
    key_of,
)
from agent.cluster.source import ObjectRejected

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from agent.cluster.objects import ServicePortSpec, SlicePort

_KINDS = {kind.value: kind for kind in Kind}


class Manifests(msgspec.Struct, frozen=True):
    """The objects of a set of files."""

    services: tuple[Service, ...] = ()  # Services for this proxy
    slices: tuple[EndpointSlice, ...] = ()  # EndpointSlices for this proxy
    nodes: tuple[Node, ...] = ()
    rejected: tuple[ObjectRejected, ...] = ()  # invalid objects
    unreadable: tuple[ObjectRejected, ...] = ()  # files that are neither YAML nor JSON
    unused: tuple[ManifestObject, ...] = ()  # valid objects that produce no rules, with the reason


def merge(
    objects: Iterable[ManifestObject], unreadable: Iterable[ObjectRejected] = ()
) -> Manifests:
    """Put the objects of all files together; of two with the same name, the last one counts."""
    latest: dict[object, ManifestObject] = {}
    unused = []
    for number, obj in enumerate(objects):
        identity = obj.kind, obj.key or number
        if previous := latest.get(identity):
            reason = f"{obj.path} contains it again, and the last one counts"
            unused.append(replace(previous, reason=reason))
        latest[identity] = obj
    used = [obj.object for obj in latest.values()]
    services = tuple(obj for obj in used if isinstance(obj, Service) and is_ours(obj))
    by_key = {key_of(service): service for service in services}
    for obj in latest.values():
        reason = obj.reason
        if isinstance(obj.object, Service):
            reason = _service_reason(obj.object)
        elif isinstance(obj.object, EndpointSlice):
            reason = _slice_reason(obj.object, by_key)
        if obj.is_valid and reason:
            unused.append(replace(obj, reason=reason))
    return Manifests(
        services,
        tuple(obj for obj in used if isinstance(obj, EndpointSlice) and is_ours(obj)),
        tuple(obj for obj in used if isinstance(obj, Node)),
        tuple(
            ObjectRejected(_KINDS.get(o.kind, Kind.SERVICE), o.key, f"{o.reason} ({o.path})")
            for o in latest.values()
            if not o.is_valid
        ),
        tuple(unreadable),
        tuple(unused),
    )


def _service_reason(service: Service) -> str:
    spec = service.spec
    if not is_ours(service):
        return f"the label {LABEL_PROXY_NAME} assigns it to another proxy"
    if spec.type == "ExternalName" or spec.cluster_ip == "None":
        return "headless and ExternalName Services have no address for a proxy"
    if not spec.cluster_ip:
        return "it has no clusterIP, which the API server assigns (see kubectl get service -o yaml)"
    return "" if spec.ports else "it has no ports"


def _slice_reason(endpoint_slice: EndpointSlice, services: Mapping[Key, Service]) -> str:
    if not is_ours(endpoint_slice):
        return f"it has the label {LABEL_PROXY_NAME} or {LABEL_HEADLESS}"
    name = (endpoint_slice.metadata.labels or {}).get(LABEL_SERVICE_NAME)
    if not name:
        return ""  # state/ reports this
    key = Key(key_of(endpoint_slice).namespace, name)
    service = services.get(key)
    if service is None or _service_reason(service):
        return f"the manifests contain no Service {key} with rules"
    addresses = service.spec.cluster_ips or [service.spec.cluster_ip or ""]
    if endpoint_slice.address_type not in {"IPv6" if ":" in ip else "IPv4" for ip in addresses}:
        return f"Service {key} has no {endpoint_slice.address_type} address"
    wanted, present = _ports(service.spec.ports), _ports(endpoint_slice.ports)
    if wanted & present or not endpoint_slice.endpoints:  # a Service without endpoints is normal
        return ""
    return f"it has {_text(present)}, but Service {key} has {_text(wanted)}"


def _ports(ports: Sequence[ServicePortSpec | SlicePort] | None) -> set[str]:
    return {f"{port.name or '(no name)'}/{port.protocol or 'TCP'}" for port in ports or ()}


def _text(ports: set[str]) -> str:
    return f"port {', '.join(sorted(ports))}" if ports else "no port"
