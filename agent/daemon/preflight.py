"""Startup checks and kernel setup that run before the agent writes any Service rules."""

from __future__ import annotations

import contextlib
import os
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING

from agent import logs
from agent.addresses import Family
from agent.errors import (
    PRIVILEGE_REMEDY,
    HostError,
    KernelError,
    LeftoverError,
    PrivilegeError,
)
from agent.linux.interface_addresses import IPVS_INTERFACE, has_interface
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import (
    ROUTE_LOCALNET,
    TCP_BE_LIBERAL,
    node_ports_in_ephemeral_range,
    read_int,
)
from agent.migration import ipvs_addresses
from agent.migration.leftovers import list_unused
from agent.proxy.kernel_facts import FactsReader
from agent.proxy.prepare_node import prepare_node
from agent.proxy.state.model import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping

    from agent.proxy.config.settings import Config
    from agent.proxy.mode import Capabilities, ProxyMode

log = logs.get()

#: The capabilities that the agent uses, and their bit numbers in linux/capability.h.
_CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13}
#: The side effects of migrating from kube-proxy's ipvs mode, as ``(effect, suggested fix)``. All
#: are logged, because the agent can't tell which of them matter on this node.
_IPVS_MIGRATION_EFFECTS = (
    (
        "Service traffic now traverses FORWARD, with a pod IP as its destination, instead of INPUT",
        "move firewall rules for Services from INPUT to FORWARD, or use loadBalancerSourceRanges",
    ),
    (
        "without kube-ipvs0, Service IPs don't respond to ping or ARP, and cannot be bound",
        "monitor a Service port instead, and have a load balancer announce external IPs",
    ),
)


def probe(mode: ProxyMode, is_stopping: Callable[[], bool]) -> Capabilities:
    """Detect which of the proxy mode's features and IP families work on this node.

    Transient failures, such as timeouts and xtables lock contention, are retried every second until
    ``is_stopping`` returns True. Any other error from ``mode.probe`` propagates.
    """
    while True:
        try:
            return mode.probe()
        except KernelError as error:
            if not error.is_transient or is_stopping():
                raise
            log.warning("cannot check the node, retrying", error=str(error))
            time.sleep(1.0)


def select_families(config: Config, missing: Mapping[Family, str]) -> tuple[Family, ...]:
    """Return the IP families to serve: those in ``ipFamilies``, or by default all that work.

    ``missing`` maps each family that is unavailable on this node to the reason, which is logged.

    Raises:
        HostError: ``ipFamilies`` lists an unavailable family.
    """
    for family, reason in missing.items():
        log.warning("IP family unavailable", family=family.value, reason=reason)
        if family in config.ip_families:
            raise HostError(f"ipFamilies contains {family.value}, which does not work: {reason}")
    return config.ip_families or tuple(family for family in Family if family not in missing)


def write_kernel_settings(
    config: Config, mode: ProxyMode, missing: Container[Family]
) -> FactsReader:
    """Apply the sysctls and module parameters, logging any that can't be changed.

    ``missing`` holds the IP families that are unavailable on this node.

    Returns:
        A reader for the sysctls and node IPs that the rules depend on. If ``route_localnet``
            couldn't be enabled, the reader reports that node ports on localhost are unavailable.
    """
    if shared := node_ports_in_ephemeral_range():
        log.warning(
            "ephemeral port range overlaps the node port range; outgoing connections may fail",
            ports=len(shared),
            first=shared[0],
            last=shared[-1],
            remedy="change net.ipv4.ip_local_port_range or net.ipv4.ip_local_reserved_ports",
        )

    outcomes = prepare_node(config, mode, [family for family in Family if family not in missing])
    for outcome in outcomes:
        change = {"name": outcome.name, "before": outcome.before, "wanted": outcome.wanted}
        if outcome.result == "refused":
            log.warning("cannot change kernel setting", **change, reason=outcome.reason)
            continue
        if outcome.result == "written":
            log.info("kernel setting changed", **change)
        if outcome.reason:
            log.info("kernel setting differs from configuration", **change, reason=outcome.reason)

    refused = {outcome.name for outcome in outcomes if outcome.result == "refused"}
    return FactsReader(localnet=ROUTE_LOCALNET not in refused)


def warn_of_new_invalid_rule(config: Config, families: Iterable[Family]) -> None:
    """Log a warning if onenth is replacing a kube-proxy that forwarded INVALID packets.

    Unless the ``tcp_be_liberal`` sysctl is set, onenth drops packets in conntrack state INVALID in
    both proxy modes. kube-proxy drops them only in iptables mode. Conntrack marks packets INVALID
    if it sees only one direction of a connection, so dropping them breaks asymmetrically routed
    connections, even those that don't involve a Service.
    """
    if read_int(TCP_BE_LIBERAL):
        return

    for family in families:
        leftovers = list_unused(config, family, SubprocessRunner(), {Proxy.KUBE_PROXY})
        # Ignore listing errors. The agent reports them later, when it removes kube-proxy's rules.
        with contextlib.suppress(LeftoverError):
            if names := leftovers.find():
                log.warning(
                    "INVALID packets are dropped from now on, which breaks asymmetric routing",
                    family=family.value,
                    replaces=min(names),
                    remedy="set conntrack.tcpBeLiberal (--conntrack-tcp-be-liberal) if only one"
                    " direction of some connections passes through this node",
                )


def prepare_to_leave_ipvs_mode() -> None:
    """Prepare for the deletion of ``kube-ipvs0``, if kube-proxy's ipvs mode left it behind.

    kube-proxy assigns the Service IPs to that interface, so the node may use them as source
    addresses, and such connections can break when the interface is deleted. This function makes new
    connections use a node IP instead, and warns about behavior that differs from ipvs mode. The
    agent deletes the interface later, once nothing depends on it.
    """
    if not has_interface(IPVS_INTERFACE):
        return

    for effect, remedy in _IPVS_MIGRATION_EFFECTS:
        log.warning("behavior differs from ipvs mode", effect=effect, remedy=remedy)
    try:
        for reason in ipvs_addresses.reasons_to_keep():
            log.warning("node depends on kube-ipvs0, which a reboot removes", reason=reason)
        ipvs_addresses.prefer_node_address()
    except KernelError as error:
        log.warning(
            "connections from this node to Services can break when kube-ipvs0 is deleted",
            error=str(error),
            remedy="drain and reboot the node",
        )


def missing_capabilities() -> list[str]:
    """Return the Linux capabilities that the agent uses, but that aren't in its permitted set."""
    status = Path("/proc/thread-self/status").read_text(encoding="ascii", errors="replace")
    mask = int(re.findall(r"CapPrm:\t(\w+)", status)[0], 16)
    return [name for name, bit in _CAPABILITIES.items() if not mask >> bit & 1]


def has_net_admin() -> bool:
    """Return whether CAP_NET_ADMIN, which changing rules requires, is in the permitted set."""
    return "CAP_NET_ADMIN" not in missing_capabilities()


def require_net_admin() -> None:
    """Raise PrivilegeError if this process doesn't have CAP_NET_ADMIN."""
    if not has_net_admin():
        raise PrivilegeError(
            f"changing rules requires the NET_ADMIN capability, which this process (user"
            f" {os.geteuid()}) does not have; {PRIVILEGE_REMEDY}"
        )
