"""Find values that are valid on their own but have no effect because of another setting."""

from collections.abc import Iterator, Mapping
from typing import Any

from agent.addresses import Family, parse_cidr, parse_ip, prefix_length
from agent.proxy.config.click_options import SETTINGS, Source
from agent.proxy.config.settings import Config, node_settings
from agent.proxy.config.value_types import as_text
from agent.proxy.state.node import is_explicit_loopback, needs_route_localnet

_LOCALHOST = "iptables.localhostNodePorts"


def unused_settings(
    config: Config, values: Mapping[str, Any], sources: Mapping[str, Source]
) -> Iterator[str]:
    """Yield a ``key: value: reason`` message for each configured value that has no effect.

    ``values`` holds each setting's value, and ``sources`` where it was set (such as a flag or the
    file). Both are indexed by configuration file key, such as ``iptables.backend``.
    """
    for key, reason in _unused_keys(config):
        # Don't report a default value. Generated configuration files spell out every default, so
        # the operator may not have chosen it.
        if values[key] and as_text(values[key]) != SETTINGS[key].default:
            yield f"{key}: {as_text(values[key])}: {reason}"
    if sources[_LOCALHOST] != "default":
        yield from _localhost_conflict(config)
    yield from _unused_addresses(config, values)


def _unused_keys(config: Config) -> Iterator[tuple[str, str]]:
    """Yield ``(key, reason)`` for each setting that the other settings make irrelevant."""
    if config.mode != "iptables":
        for key in ("dispatch", "iptables.backend"):
            yield key, "only used in iptables mode"
    if config.manifests:
        for key in ("apiServer", "tlsServerName", "apiReadTimeout"):
            yield key, "Services are read from manifests"
    if not config.conntrack.max_per_core:
        yield "conntrack.min", "conntrack.maxPerCore is 0, which keeps the kernel's limit"
    if config.detect_local_mode != "BridgeInterface":
        yield "detectLocal.bridgeInterface", "detectLocalMode is not BridgeInterface"
    if config.detect_local_mode != "InterfaceNamePrefix":
        yield "detectLocal.interfaceNamePrefix", "detectLocalMode is not InterfaceNamePrefix"
    if config.bind_address not in {"::", *config.node_ips}:
        yield "bindAddress", "overridden by nodeIP"


def _localhost_conflict(config: Config) -> Iterator[str]:
    """Report a conflict over whether to serve node ports on 127.0.0.1.

    Both localhostNodePorts and nodePortAddresses control this. If they disagree, yield a message
    about the setting that has no effect.
    """
    is_wanted = config.iptables.localhost_node_ports
    is_served = needs_route_localnet(Family.V4, node_settings(config))
    if is_wanted and not is_served:
        yield f"{_LOCALHOST}: true: nodePortAddresses does not include localhost"
    elif not is_served and is_explicit_loopback(config.node_port_addresses):
        yield f"nodePortAddresses: localhost: {_LOCALHOST} is false"


def _unused_addresses(config: Config, values: Mapping[str, Any]) -> Iterator[str]:
    for cidr in config.cluster_cidr:
        if not prefix_length(cidr):
            yield f"clusterCIDR: {cidr}: a /0 CIDR cannot distinguish pods from other clients"
    if "::1/128" in config.node_port_addresses:
        yield "nodePortAddresses: ::1/128: the kernel cannot route packets from ::1 to pods"

    for key in ("clusterCIDR", "nodeIP", "nodePortAddresses"):
        for entry in values[key]:
            if parsed := parse_cidr(entry) or parse_ip(entry):
                family, _ = parsed
                if config.ip_families and family not in config.ip_families:
                    yield f"{key}: {entry}: ipFamilies does not include {family.value}"
