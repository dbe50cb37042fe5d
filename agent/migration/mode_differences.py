"""Prepare at startup for the ways in which onenth differs from the kube-proxy mode it replaces."""

import contextlib

from agent import logs
from agent.errors import (
    KernelError,
    LeftoverError,
)
from agent.linux.interface_addresses import has_interface
from agent.linux.subprocess_runner import SubprocessRunner
from agent.migration import ipvs_addresses
from agent.migration.leftovers import list_unused
from agent.proxy.node_addresses import IPVS_INTERFACE
from agent.proxy.state.model import NodeConfig, Proxy

log = logs.get()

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


def warn_of_new_invalid_rule(node: NodeConfig) -> None:
    """Log a warning if onenth is replacing a kube-proxy that forwarded INVALID packets.

    Unless the ``tcp_be_liberal`` sysctl is set, onenth drops packets in conntrack state INVALID in
    both proxy modes. kube-proxy drops them only in iptables mode. Conntrack marks packets INVALID
    if it sees only one direction of a connection, so dropping them breaks asymmetrically routed
    connections, even those that don't involve a Service.
    """
    if not node.drop_invalid:
        return

    leftovers = list_unused(node.family, SubprocessRunner(), {Proxy.KUBE_PROXY})
    # Ignore listing errors. The agent reports them later, when it removes kube-proxy's rules.
    with contextlib.suppress(LeftoverError):
        if names := leftovers.find():
            log.warning(
                "INVALID packets are dropped from now on, which breaks asymmetric routing",
                family=node.family.value,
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
