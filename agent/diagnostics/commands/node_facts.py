"""Look up this node's IPs, routes, sysctls and pods for the diagnostic commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.local_pods import Links, local_pods
from agent.diagnostics.checks.sender import Pod, example_address
from agent.diagnostics.trace.packet import Host
from agent.errors import InspectionError, KernelError
from agent.kernel.facts import read_facts
from agent.kernel.interface_addresses import list_addresses, node_cidrs
from agent.kernel.route_table import list_neighbors, virtual_interfaces
from agent.kernel.routes import source_ip_for
from agent.kernel.sysctl import (
    ROUTE_LOCALNET,
    is_settable,
)
from agent.node.kernel_queries import LIVE_KERNEL
from agent.node.kernel_settings import KernelQueries
from agent.state.addresses import parse_cidr
from agent.state.node import KernelFacts

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.commands.actual_state import RuleSource
    from agent.diagnostics.reader_interface import ActualRules


class NodeFacts(msgspec.Struct, frozen=True):
    """The node's IPs, routes and sysctls. Most are unknown when inspecting a dump of the rules.

    Attributes:
        host: The local IPs and route lookups needed to simulate a packet's path.
        facts: The sysctl values and interface addresses that affect which rules the node should
            have. ``ActualRules.kernel_facts`` later adds the facts specific to a proxy mode.
        kernel: Queries the live kernel for routes and sysctls. None for a dump.
    """

    host: Host
    facts: KernelFacts
    kernel: KernelQueries | None = None


def this_node(options: RuleSource) -> NodeFacts:
    """Gather the facts about this node. For a dump, only ``options.addresses`` is used.

    Raises:
        InspectionError: The node's IPs can't be listed.
    """
    given_ips = frozenset(cidr.partition("/")[0] for cidr in options.addresses)
    if options.file:
        return NodeFacts(Host(given_ips), KernelFacts(addresses=options.addresses))

    try:
        ips = frozenset(address.ip for address in list_addresses())
        cidrs = (*node_cidrs(), *options.addresses)
    except KernelError as error:
        raise InspectionError(str(error)) from error

    # An unprivileged agent can't enable route_localnet, so it omits the rules that need it.
    facts = read_facts(cidrs, localnet=is_settable(ROUTE_LOCALNET, 1))
    host = Host(ips | given_ips, LIVE_KERNEL.route, source_ip_for)
    return NodeFacts(host, facts, LIVE_KERNEL)


def pods_of_node(node: NodeFacts, rules: ActualRules, pod_cidrs: Iterable[str] = ()) -> list[Pod]:
    """Return the local pods in the rules' IP family, as inferred from routes and neighbor entries.

    If none are found, returns a made-up pod with an IP from ``pod_cidrs``, so that traffic from
    a pod can still be simulated. The list is empty if the pod CIDR is unknown too.

    Raises:
        KernelError: The interfaces, neighbors or routes can't be listed.
    """
    pods: list[Pod] = []
    if node.kernel:
        links = Links(virtual_interfaces(), list_neighbors(rules.family))
        endpoints = sorted({endpoint.ip for endpoint in rules.endpoints()})
        pods = local_pods(node.kernel, links, rules.services, endpoints)
    if pods:
        return pods
    ranges = filter(None, map(parse_cidr, pod_cidrs))
    return [Pod(example_address(cidr)) for family, cidr in ranges if family is rules.family]
