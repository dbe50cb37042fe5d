"""Infer the running proxy's settings from its rules, and compare them with the CLI's settings.

A diagnostic command may have been given a different configuration than the proxy, in which case
correct rules would look wrong.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from agent.diagnostics.checks.sender import find_sender
from agent.diagnostics.trace.packet import Host
from agent.diagnostics.trace.tracer import trace
from agent.state.addresses import is_loopback

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from agent.diagnostics.checks.service_index import ServiceIndex
    from agent.diagnostics.trace.path import BaseChain
    from agent.state.model import NodeConfig


class InferredSetting(NamedTuple):
    """A proxy setting whose value was inferred from the rules.

    Attributes:
        name: The setting's name in the config file, such as ``masqueradeBit``.
        value: The inferred value, formatted for display.
        fields: The ``NodeConfig`` fields and values that would reproduce the setting.
    """

    name: str
    value: str
    fields: dict[str, Any]


def differing_settings(
    services: ServiceIndex, chains: Iterable[BaseChain], node: NodeConfig
) -> Iterator[InferredSetting]:
    """Yield each setting whose value, as inferred from the rules, differs from that in ``node``.

    Settings that can't be inferred are skipped. ``masqueradeAll`` is reported only if it is on in
    the rules, because ``_masquerades_all`` doesn't distinguish "off" from "unknown".

    Raises:
        ParseError: A rule contains an invalid value.
        TraceLimitError: The rules have too many paths to trace.
    """
    method, value = services.pod_detection
    if method and (method, value) != (node.detect_local, node.detect_value):
        fields = {"detect_local": method, "detect_value": value}
        yield InferredSetting("clusterCIDR or detectLocalMode", value, fields)

    for name, field, inferred in (
        ("masqueradeAll", "masquerade_all", _masquerades_all(services, chains) or None),
        ("masqueradeBit", "masquerade_bit", services.masquerade_bit),
        ("iptables.localhostNodePorts", "localhost_node_ports", services.localhost_node_ports),
    ):
        if inferred is not None and inferred != getattr(node, field):
            yield InferredSetting(name, str(inferred).lower(), {field: inferred})

    ips = services.node_port_ips
    if ips != () and _without_loopback(ips) != _without_loopback(node.node_port_ips):
        yield InferredSetting(
            "nodePortAddresses", ", ".join(ips or ["all"]), {"node_port_ips": ips}
        )


def _masquerades_all(services: ServiceIndex, chains: Iterable[BaseChain]) -> bool:
    """Return whether the proxy masquerades even pod-to-cluster-IP traffic (False if unknown)."""
    entry = services.sample_cluster_ip()
    if services.masquerade_all is not None or entry is None:
        return bool(services.masquerade_all)

    # The setting couldn't be read directly from the rules, so simulate a pod's packet through the
    # proxy's own table and see whether it is masqueraded.
    sender = find_sender("pod", services, Host())
    packet = sender.packet(services.family, entry.protocol, entry.address, entry.port)
    proxy_chains = [chain for chain in chains if chain.table.name == services.table]
    return all(outcome.masqueraded for outcome in trace(proxy_chains, packet, Host()).outcomes)


def _without_loopback(ips: Iterable[str] | None) -> set[str] | None:
    return None if ips is None else {ip for ip in ips if not is_loopback(ip)}
