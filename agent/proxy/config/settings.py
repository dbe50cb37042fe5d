"""The declarations of all the agent's settings.

Each setting's flag, environment variable, configuration file key and entry in
docs/reference/configuration.md are derived from these dataclasses. Other flags, such as
``--config``, are declared separately. A setting that kube-proxy also has keeps kube-proxy's key and
flag (https://kubernetes.io/docs/reference/config-api/kube-proxy-config.v1alpha1/).

Durations are in seconds. IPs and CIDRs are normalized strings. An empty string or tuple means "not
set".
"""

import dataclasses
import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal

import click

from agent.addresses import WILDCARDS, Family, split_endpoint
from agent.proxy.config.value_types import (
    ADDRESS,
    ADDRESSES,
    DURATION,
    DURATION_OR_AUTO,
    FAMILIES,
    INTERFACE,
    NODE_NAME,
    PATHS,
    POSITIVE_DURATION,
    URL,
    GoInteger,
    HostPort,
    cidrs,
    cidrs_and_keywords,
)
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.model import FAILOVER_LEVELS, Algorithm, FailoverLevel
from agent.proxy.state.node import ALL, LOCALHOST, PRIMARY, NodeSettings, is_explicit_loopback
from agent.proxy.state.protected_ports import SSH_PORT
from agent.proxy.state.services import AddressPolicy

#: The value of ``allowedExternalIPs`` or ``allowedLoadBalancerIPs`` that allows no IPs at all.
NONE = "none"
#: A kube-proxy mode that onenth accepts but replaces with another; see
#: ``agent.proxy.config.ipvs_mode``.
IPVS = "ipvs"
#: The load-balancing algorithms that each proxy mode supports. iptables mode has no source hashing:
#: that would need the HMARK target, which stores its hash in the packet mark and would overwrite
#: the masquerade bit.
MODE_ALGORITHMS = {
    "iptables": (Algorithm.RANDOM, Algorithm.ROUND_ROBIN),
    "nftables": tuple(Algorithm),
}
#: kube-proxy's default for ``conntrack.maxPerCore``.
DEFAULT_CONNTRACK_PER_CORE = 32768
_BIT = GoInteger(0, 31)
_COUNT = GoInteger(0, 2**31 - 1)
#: The kubelet's default port, and its read-only port.
_KUBELET_PORTS = (10250, 10255)


def setting(
    flags: str,
    help: str,  # noqa: A002  named after click's parameter
    default: str = "",
    type: click.ParamType[Any] | None = None,  # noqa: A002  named after click's parameter
    **extra: Any,
) -> Any:
    """Return a dataclass field whose metadata describes a setting.

    Args:
        flags: The flag and its aliases, separated by spaces, such as ``"--manifests -f"``.
        help: The description for ``--help`` and the documentation.
        default: The default value as it would be written on the command line, such as ``"30s"``.
        type: The parser for the value. Omit it for a plain string, a bool or a ``Literal``.
        extra: Optional metadata. ``key`` is the name in the configuration file, which defaults to
            the field name in camel case. ``variables`` lists environment variables to fall back on
            if the setting's ``ONENTH_*`` variable is unset. ``means_default`` lists values that are
            accepted for compatibility with kube-proxy and parsed as the default.
    """
    declared = {"flags": flags.split(), "help": help, "default": default, "type": type}
    return dataclasses.field(metadata=declared | extra)


@dataclass(frozen=True, kw_only=True)
class ClientConnection:
    """The ``clientConnection`` section: how to reach the API server."""

    kubeconfig: str = setting(
        "--kubeconfig",
        "Path to the kubeconfig file for connecting to the API server. By default, the agent "
        "uses the pod's service account.",
    )


@dataclass(frozen=True, kw_only=True)
class PodInterfaces:
    """The ``detectLocal`` section: the network interfaces that identify traffic from pods."""

    bridge_interface: str = setting(
        "--pod-bridge-interface",
        "Name of the bridge that pods are attached to. Used when detectLocalMode is "
        "BridgeInterface.",
        type=INTERFACE,
    )
    interface_name_prefix: str = setting(
        "--pod-interface-name-prefix",
        "Name prefix of the pods' interfaces. Used when detectLocalMode is InterfaceNamePrefix.",
        type=INTERFACE,
    )


@dataclass(frozen=True, kw_only=True)
class IPTables:
    """The ``iptables`` section. Despite the name, most of it also applies in nftables mode."""

    backend: Literal["auto", "legacy", "nft"] = setting(
        "--iptables-backend",
        "Which iptables backend to use. `auto` selects the one that contains the kubelet's chains.",
        "auto",
    )
    masquerade_bit: int = setting(
        "--iptables-masquerade-bit",
        "The fwmark bit that marks packets for masquerading.",
        "14",
        _BIT,
    )
    masquerade_all: bool = setting(
        "--masquerade-all", "Masquerade all traffic to cluster IPs.", "false"
    )
    localhost_node_ports: bool = setting(
        "--iptables-localhost-nodeports",
        "Serve node ports on 127.0.0.1 (never on ::1), if `nodePortAddresses` includes it. This "
        "turns on the `route_localnet` sysctl. Defaults to `true` if `nodePortAddresses` lists "
        "`localhost` or a loopback CIDR, and with a KubeProxyConfiguration for iptables mode. In "
        "one for another mode, only `localhost` counts, or a CIDR if the file turns on the feature "
        "gate `KubeProxyNFTablesLocalhostNodePorts`.",
        "false",
    )
    sync_period: float = setting(
        "--iptables-sync-period",
        "Interval between audits of a sample of the rules, and between checks for node problems. "
        "If a change is pending for more than twice this long, /healthz returns 503.",
        "30s",
        POSITIVE_DURATION,
    )
    min_sync_period: float | Literal["auto"] = setting(
        "--iptables-min-sync-period",
        "Minimum interval between rule updates. 0 applies changes immediately. `auto` chooses "
        "between 50 ms and 1 s, based on the CPU time of the last update.",
        "auto",
        DURATION_OR_AUTO,
    )


@dataclass(frozen=True, kw_only=True)
class Conntrack:
    """The ``conntrack`` section: values for the kernel's ``nf_conntrack_*`` sysctls.

    As in kube-proxy, if ``max_per_core`` is 0, the kernel's limit is kept and ``min`` is ignored.
    """

    max_per_core: int = setting(
        "--conntrack-max-per-core",
        "Maximum number of tracked connections per CPU core. 0 keeps the kernel's limit. With the "
        "default value, the total is capped at 1,048,576 unless `conntrack.min` is higher.",
        str(DEFAULT_CONNTRACK_PER_CORE),
        _COUNT,
    )
    min: int = setting(
        "--conntrack-min",
        "Lower bound for the conntrack table's size limit, regardless of the number of CPU cores.",
        "131072",
        _COUNT,
    )
    tcp_established_timeout: float = setting(
        "--conntrack-tcp-timeout-established",
        "Timeout for idle TCP connections. 0 keeps the kernel's value.",
        "24h0m0s",
        DURATION,
    )
    tcp_close_wait_timeout: float = setting(
        "--conntrack-tcp-timeout-close-wait",
        "Timeout for half-closed TCP connections. 0 keeps the kernel's value.",
        "1h0m0s",
        DURATION,
    )
    tcp_be_liberal: bool = setting(
        "--conntrack-tcp-be-liberal",
        "Accept out-of-window TCP packets instead of marking them INVALID. `false` keeps the "
        "kernel's value.",
        "false",
    )
    udp_timeout: float = setting(
        "--conntrack-udp-timeout",
        "Timeout for UDP flows without a reply. 0 keeps the kernel's value.",
        "0s",
        DURATION,
    )
    udp_stream_timeout: float = setting(
        "--conntrack-udp-timeout-stream",
        "Timeout for UDP flows with a reply. 0 keeps the kernel's value.",
        "0s",
        DURATION,
    )


@dataclass(frozen=True, kw_only=True)
class Logging:
    """The ``logging`` section, a subset of kube-proxy's."""

    format: Literal["auto", "console", "text", "json"] = setting(
        "--logging-format --log-format",
        "Log format. `auto` selects `console` on a terminal and `json` elsewhere. `text` is "
        "kube-proxy's name for `console`.",
        "auto",
    )
    verbosity: int = setting(
        "--verbosity --v -v", "Log level. 4 and higher includes debug messages.", "0", _COUNT
    )


@dataclass(frozen=True, kw_only=True)
class Config:
    """The root of the configuration. Each nested dataclass is a section of the file."""

    client_connection: ClientConnection
    api_server: str = setting(
        "--api-server --master",
        "URL of the API server. Overrides the URL from the kubeconfig or the in-cluster "
        "configuration. Required in a pod if no other proxy serves the API server's cluster IP.",
        type=URL,
    )
    tls_server_name: str = setting(
        "--tls-server-name",
        "Server name to expect in the API server's certificate, if it differs from the hostname in "
        "the URL.",
    )
    api_read_timeout: float = setting(
        "--api-read-timeout",
        "Reconnect if a watch gets no data for this long (at least 2s), or a list for 2.25 times "
        "as long. An idle watch gets data once a minute, so less than that adds requests.",
        "1m5s",
        POSITIVE_DURATION,
    )
    manifests: tuple[str, ...] = setting(
        "--manifests -f",
        "Files or directories with Services, EndpointSlices and Nodes (YAML or JSON) to watch "
        "instead of an API server.",
        type=PATHS,
    )
    hostname_override: str = setting(
        "--hostname-override --node-name",
        "Name of this node's Node object. The agent never falls back to the hostname.",
        type=NODE_NAME,
        variables=("NODE_NAME",),
    )
    node_ip: tuple[str, ...] = setting(
        "--node-ip",
        "IPs of this node, at most one per IP family. Default: the IPs in the Node object.",
        type=ADDRESSES,
        key="nodeIP",
    )
    bind_address: str = setting(
        "--bind-address",
        "IP of this node, as an alternative to nodeIP. As in kube-proxy, nothing listens on it. If "
        "it is an IPv6 address, the health and metrics servers default to IPv6 too.",
        "0.0.0.0",  # noqa: S104  kube-proxy's default
        ADDRESS,
        means_default=("",),
    )
    healthz_bind_address: str = setting(
        "--healthz-bind-address",
        "Address for /healthz, /livez and /readyz. An empty value disables them.",
        "0.0.0.0:10256",
        HostPort(10256, "healthz_port"),
    )
    metrics_bind_address: str = setting(
        "--metrics-bind-address",
        "Address for /metrics. An empty value disables it. To scrape from another machine, use an "
        "address that it can reach, such as `0.0.0.0:10249`.",
        "127.0.0.1:10249",
        HostPort(10249, "metrics_port"),
    )
    metrics_service_names: bool = setting(
        "--metrics-service-names",
        "Name failing Services in /metrics even if metricsBindAddress is not on loopback. Every "
        "pod and host that can reach that address can then read those names.",
        "false",
    )
    bind_address_hard_fail: bool = setting(
        "--bind-address-hard-fail",
        "Exit if the health or metrics address cannot be bound, instead of retrying.",
        "false",
    )
    cluster_cidr: tuple[str, ...] = setting(
        "--cluster-cidr",
        "The cluster's pod CIDRs, at most one per IP family if detectLocalMode is ClusterCIDR.",
        type=cidrs(),
        key="clusterCIDR",
    )
    detect_local_mode: Literal[
        "ClusterCIDR", "NodeCIDR", "BridgeInterface", "InterfaceNamePrefix"
    ] = setting(
        "--detect-local-mode",
        "How to detect traffic from pods. In ClusterCIDR mode without clusterCIDR, no traffic is "
        "treated as coming from pods.",
        "ClusterCIDR",
        means_default=("",),
    )
    detect_local: PodInterfaces
    node_port_addresses: tuple[str, ...] = setting(
        "--nodeport-addresses",
        "Node IPs on which to serve node ports: any combination of CIDRs, `primary` (the node's "
        "main IP in each family), `localhost` and `all`. Default: `all`, or `primary` in nftables "
        "mode. For 127.0.0.1, see `iptables.localhostNodePorts`. An unlisted IP family is "
        "closed, except in kube-proxy's file. New IPs are picked up within `iptables.syncPeriod`.",
        type=cidrs_and_keywords(PRIMARY, LOCALHOST, ALL),
    )
    allowed_external_ips: tuple[str, ...] = setting(
        "--allowed-external-ips",
        "IPs and CIDRs allowed in a Service's `externalIPs`, or `all` or `none`. Other IPs are "
        "reported and ignored. An empty list allows none. Defaults to `all` with a "
        "KubeProxyConfiguration, unless the variable is set and empty.",
        NONE,
        cidrs(ALL, NONE, allow_ips=True),
        key="allowedExternalIPs",
        means_default=("",),
    )
    allowed_load_balancer_ips: tuple[str, ...] = setting(
        "--allowed-load-balancer-ips",
        "IPs and CIDRs allowed in a Service's `status.loadBalancer`, or `all` or `none`. Other IPs "
        "are reported and ignored. If unset or empty, all IPs are allowed.",
        type=cidrs(ALL, NONE, allow_ips=True),
        key="allowedLoadBalancerIPs",
    )
    mode: Literal["iptables", "nftables"] = setting(
        "--proxy-mode",
        "Which proxy mode to use. `nftables` requires nft 1.0.6 and Linux 5.13 or newer. The "
        "`iptables` settings apply to both modes, except for `backend`. "
        "kube-proxy's `ipvs` is accepted, and selects `nftables` if the node supports it.",
        "iptables",
        means_default=("", IPVS),
    )
    iptables: IPTables
    dispatch: Literal["auto", "flat", "tree"] = setting(
        "--dispatch",
        "Layout of the iptables rules that match packets to Services. `flat` is a linear list, as "
        "in kube-proxy; `tree` groups rules by destination prefix, which is faster with many "
        "Services; `auto` uses `tree` above 200 Service ports or about 2,000 such rules.",
        "auto",
    )
    algorithm: Literal["random", "round-robin", "source-hash"] = setting(
        "--algorithm",
        "Load-balancing algorithm for new connections. `source-hash` consistently sends a client "
        "IP to the same endpoint, and requires nftables mode. A Service can override this with the "
        "`onenth.dev/algorithm` annotation.",
        "random",
    )
    failover: Literal["none", "retry", "eject", "full"] = setting(
        "--failover",
        "How to handle failing endpoints. `retry` selects an endpoint again when a TCP connection "
        "attempt is refused or gets no reply. `eject` also keeps new connections away from dead "
        "nodes, and resets a connection whose data has gone unacknowledged for 10 s once its "
        "endpoint is terminating or gone. `full` also resets all connections to a dead node, and "
        "moves sticky sessions and UDP flows. With the `onenth.dev/failover` annotation, a Service "
        "can lower its level, or raise `eject` to `full`.",
        "eject",
    )
    ip_families: tuple[Family, ...] = setting(
        "--ip-families",
        "IP families to serve: IPv4, IPv6 or both. If unset or `auto`, all families that the node "
        "supports are served.",
        type=FAMILIES,
    )
    conntrack: Conntrack
    logging: Logging

    @property
    def node_ips(self) -> tuple[str, ...]:
        """The IPs to use instead of the Node object's, or an empty tuple if none are set."""
        if self.node_ip:
            return self.node_ip
        return () if self.bind_address in WILDCARDS.values() else (self.bind_address,)

    @property
    def sync_period(self) -> float:
        """Seconds between checks that the kernel's rules are still intact, in either proxy mode."""
        return self.iptables.sync_period

    @property
    def min_sync_period(self) -> float | None:
        """Minimum seconds between syncs, or None for ``auto`` (based on a sync's CPU time)."""
        period = self.iptables.min_sync_period
        return None if period == "auto" else period

    @property
    def failover_level(self) -> FailoverLevel:
        """The ``failover`` setting as an ordered enum, so that levels can be compared."""
        return FAILOVER_LEVELS[self.failover]

    def with_mode(self, name: Any) -> Config:
        """Return a copy with the proxy mode set to ``iptables`` or ``nftables``."""
        return dataclasses.replace(self, mode=name)

    def with_backend(self, name: Any) -> Config:
        """Return a copy with the iptables backend set to ``auto``, ``legacy`` or ``nft``."""
        return dataclasses.replace(self, iptables=dataclasses.replace(self.iptables, backend=name))


def node_settings(config: Config) -> NodeSettings:
    """Extract the node-wide settings that are needed to generate rules.

    As in kube-proxy, node ports are served by default on all of the node's IPs in iptables mode,
    but only on its primary IPs in nftables mode.
    """
    nftables = config.mode == "nftables"
    default_addresses = (PRIMARY,) if nftables else ()
    localhost = config.iptables.localhost_node_ports
    if nftables:
        localhost = localhost and is_explicit_loopback(config.node_port_addresses)
    return NodeSettings(
        name=config.hostname_override,
        ips=config.node_ips,
        masquerade_bit=config.iptables.masquerade_bit,
        masquerade_all=config.iptables.masquerade_all,
        localhost_node_ports=localhost,
        detect_mode=config.detect_local_mode,
        cluster_cidrs=config.cluster_cidr,
        bridge=config.detect_local.bridge_interface,
        prefix=config.detect_local.interface_name_prefix,
        node_port_addresses=config.node_port_addresses or default_addresses,
        failover=config.failover_level,
        lets_node_out=not nftables,
    )


def address_policy(config: Config, api_server: Iterable[tuple[str, int]] = ()) -> AddressPolicy:
    """Return the restrictions on which external IPs and load balancer IPs a Service may use.

    The policy also lists addresses and ports that a Service shouldn't intercept: the SSH, kubelet,
    health and metrics ports, and the API server's ``(IP, port)`` pairs given in ``api_server``.
    """
    servers = filter(None, (config.healthz_bind_address, config.metrics_bind_address))
    own_ports = [split_endpoint(address)[1] for address in servers]
    return AddressPolicy(
        external=_allowed_cidrs(config.allowed_external_ips),
        load_balancer=_allowed_cidrs(config.allowed_load_balancer_ips or (ALL,)),
        host_ports=frozenset({SSH_PORT, *_KUBELET_PORTS, *own_ports}),
        api_server=frozenset(api_server),
    )


def metrics_name_services(config: Config) -> bool:
    """Return whether metrics may name Services, which pods could read unless it's on loopback."""
    address = config.metrics_bind_address
    is_private = not address or ipaddress.ip_address(split_endpoint(address)[0]).is_loopback
    return is_private or config.metrics_service_names


def algorithm_policy(config: Config) -> AlgorithmPolicy:
    """Return the default load-balancing algorithm and the ones that the proxy mode supports."""
    return AlgorithmPolicy(Algorithm(config.algorithm), MODE_ALGORITHMS[config.mode])


def _allowed_cidrs(configured: tuple[str, ...]) -> tuple[str, ...] | None:
    """Return an allowlist's CIDRs: an empty tuple for ``none``, and None for ``all``."""
    return None if ALL in configured else tuple(cidr for cidr in configured if cidr != NONE)
