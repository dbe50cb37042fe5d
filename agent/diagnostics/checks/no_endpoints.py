"""Use a Service's EndpointSlices to explain why this node has no usable endpoint for it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.state.topology import Topology, select, topology
from agent.text import pluralize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.state.model import Endpoint, NodeConfig, ServicePort
    from agent.state.store import ServiceRecord


def explain_no_endpoints(
    record: ServiceRecord, port: ServicePort, node: NodeConfig
) -> Iterator[str]:
    """Yield the reasons why a Service port has no usable endpoint, or nothing if all is well.

    Each reason is a clause for display, such as ``2 endpoints are not ready``. A reason may affect
    only some traffic. For example, having no local endpoint under ``externalTrafficPolicy: Local``
    is reported even if internal traffic still reaches endpoints on other nodes.
    """
    slices = [slice_ for slice_ in record.slices.values() if slice_.family is node.family]
    endpoints = record.endpoints(node.family).get((port.port_name, port.protocol), ())
    if not record.slices:
        yield "it has no EndpointSlice. Kubernetes creates one only for a Service with a selector"
    elif not slices:
        yield f"it has no EndpointSlice for {node.family.value}"
    elif not any(slice_.endpoints for slice_ in slices):
        yield (
            "its EndpointSlices are empty. They list only pods that match its selector and have an"
            " IP, which Pending pods may not have yet"
        )
    elif not endpoints:
        ports = ((p.port_name, p.protocol) for p in record.service_ports(node.family))
        slice_ports = ((name, protocol) for slice_ in slices for name, protocol, _ in slice_.ports)
        yield (
            f"no EndpointSlice has the port {_format_ports([(port.port_name, port.protocol)])}. The"
            f" Service's ports are {_format_ports(ports)}; its EndpointSlices have"
            f" {_format_ports(slice_ports)}"
        )
    else:
        yield from _why_unusable(port, endpoints, node)


def _format_ports(ports: Iterable[tuple[str, str]]) -> str:
    """Format the distinct ``(name, protocol)`` pairs, as in ``dns/udp, http/tcp``."""
    texts = {f"{name or '(no name)'}/{protocol}" for name, protocol in ports}
    return ", ".join(sorted(texts)) or "none"


def _why_unusable(
    port: ServicePort, endpoints: Sequence[Endpoint], node: NodeConfig
) -> Iterator[str]:
    selection = select(port=port, endpoints=endpoints, node_name=node.name, zone=node.zone)
    if not selection.usable:
        yield from _describe_conditions(endpoints)
    elif (port.internal_local or port.external_local) and not selection.local:
        policy = "internalTrafficPolicy" if port.internal_local else "externalTrafficPolicy"
        local = [endpoint for endpoint in endpoints if endpoint.local]
        if local:
            yield f"{policy} is Local; on {node.name}, {' and '.join(_describe_conditions(local))}"
        elif len(endpoints) == 1:
            yield f"{policy} is Local, and its only endpoint is not on {node.name}"
        else:
            yield f"{policy} is Local, and none of its {len(endpoints)} endpoints is on {node.name}"
    elif not selection.cluster and port.uses_cluster_endpoints:
        hints = topology(endpoints, node.name, node.zone)
        if hints is not Topology.ANY:
            yield f"topology hints allow only endpoints of the {hints.value}, and none is ready"


def _describe_conditions(endpoints: Sequence[Endpoint]) -> Iterator[str]:
    """Yield a message for each kind of unusable endpoint, like ``2 endpoints are not ready``."""
    not_ready = sum(not e.ready and not e.terminating for e in endpoints)
    stopped = sum(e.terminating and not e.serving for e in endpoints)
    if not_ready:
        yield f"{pluralize(not_ready, 'endpoint is', 'endpoints are')} not ready"
    if stopped:
        yield f"{pluralize(stopped, 'endpoint is', 'endpoints are')} terminating and not serving"
