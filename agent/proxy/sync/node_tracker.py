"""Keep each IP family's ``NodeConfig`` up to date: the facts about this node that rules depend on.

They come from the settings, the Node object, the ServiceCIDRs and the kernel.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from agent.addresses import Family
from agent.proxy.cluster.objects import Kind, Node
from agent.proxy.state.node import (
    KernelFacts,
    NodeInfo,
    NodeSettings,
    interface_ips,
    last_known,
    networks_in_use,
    node_config,
    node_port_ips,
    node_problems,
    open_node_port_ips,
)
from agent.proxy.state.services import Problem
from agent.proxy.state.store import Store, StoreChange, join
from agent.proxy.sync import events
from agent.proxy.sync.family_loop import FamilyLoop


@dataclass(eq=False, kw_only=True)
class NodeTracker:
    """Remembers this node's Node object, and passes configuration changes to the IP families.

    Attributes:
        facts: Reads the node's current network state, such as its IPs, from the kernel.
    """

    store: Store
    settings: NodeSettings
    facts: Callable[[Family], KernelFacts]
    report: events.ReportEvent

    def __post_init__(self) -> None:
        self.is_listed = False  # whether ``set_node`` has been called
        self._info: NodeInfo | None = None
        self._interface_ips: dict[Family, frozenset[str]] = {}

    def set_node(self, node: Node | None) -> bool:
        """Record the Node object, or None if there is none. Return whether ``refresh`` is due."""
        info = last_known(self._info, node)
        if self.is_listed and info == self._info:
            return False
        self.is_listed = True
        self._info = info
        self.report(events.NodeChanged(info))
        return True

    def problems(self, node: Node | None) -> tuple[Problem, ...]:
        """Return what is wrong with the Node object that was just passed to ``set_node``."""
        return node_problems(self.settings.name, node, self._info)

    def refresh(self, families: Iterable[FamilyLoop]) -> StoreChange:
        """Rebuild these IP families' configurations.

        Returns:
            The families that need a sync, and the problems of the Services whose addresses have
            started or stopped conflicting with this node's.
        """
        changes = [self._refresh(family) for family in families]

        # Warn about Services that capture traffic meant for the node's own daemons.
        host_ips = [ip for ips in self._interface_ips.values() for ip in ips]
        host_ips += self._info.ips if self._info else ()
        if self._info and self._info.kubelet_port:
            changes.append(self.store.set_kubelet_port(self._info.kubelet_port))
        return join([*changes, self.store.set_host_ips(host_ips)])

    def _refresh(self, family: FamilyLoop) -> StoreChange:
        facts = self.facts(family.name)
        family.served.destinations.host_ips = frozenset(interface_ips(family.name, facts))
        info = self._info or NodeInfo()
        cidrs = self.store.service_cidrs
        config = node_config(
            family=family.name, settings=self.settings, info=info, facts=facts, service_cidrs=cidrs
        )
        for key, problems in cidrs.problems(networks_in_use(self.settings, info, facts)).items():
            self.report(events.ObjectChecked(Kind.SERVICE_CIDR, key, problems))

        # The store needs these IPs to detect conflicts: one Service's external IP and port can be
        # the same as a node IP and another Service's node port.
        change = self.store.set_node_ips(family.name, node_port_ips(config, facts))
        family.served.set_node_port_ips(open_node_port_ips(config, facts))
        if change.families:
            self.report(events.ObjectsChanged(Kind.SERVICE, change.families))

        is_changed = config != family.syncer.node
        if is_changed:
            family.syncer.set_node(self.store, config)
            change = join([change, StoreChange(frozenset({family.name}))])
        if is_changed or family.name not in self._interface_ips:
            self.report(events.NodeConfigChanged(config))

        self._interface_ips[family.name] = family.served.destinations.host_ips
        return change
