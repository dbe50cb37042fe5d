"""Report on the node: its Node object, and other programs that write Service rules."""

import msgspec

from agent import logs
from agent.conditions import case_of
from agent.proxy.state.model import DetectLocal
from agent.proxy.state.node import NodeInfo
from agent.proxy.sync import events
from agent.report.conditions import ProxyCondition
from agent.report.health.agent_health import HealthState
from agent.report.reporters.outputs import Outputs
from agent.report.status.document import MAX_ERROR_CHARS

log = logs.get()

_POD_DETECTION = {
    None: "not detected: no traffic is treated as coming from pods",
    DetectLocal.CIDR: "detected by source CIDR",
    DetectLocal.BRIDGE: "detected by bridge",
    DetectLocal.PREFIX: "detected by interface name prefix",
}


class NodeReporter:
    """Handles the events about the node ``name``. ``facts`` holds what it adds to the status."""

    def __init__(self, name: str, health: HealthState, outputs: Outputs) -> None:
        self.facts: dict[str, str] = {}
        self._name = name
        self._health = health
        self._out = outputs

    def observe(self, event: events.SyncEvent) -> None:
        """Report an event, or ignore it if it isn't about the node."""
        match event:
            case events.NodeChanged(info):
                self._node_changed(info)
            case events.NodeConfigChanged(view):
                status = self._out.statuses[view.family]
                status.node_ip = view.ip
                detection = _POD_DETECTION[view.detect_local]
                status.pod_detection = f"{detection} {view.detect_value}".rstrip()
                settings = msgspec.to_builtins(view) | {"failover": str(view.failover)}
                self._out.record(log.info, "node settings", **settings)
            case events.ConflictChanged():
                self._conflict_changed(event)
            case events.LeftoversRemoved(family, names):
                self._out.conditions.set(ProxyCondition.TAKEOVER_FAILING, {}, family)
                if names:
                    text = "removed leftovers from another proxy mode"
                    self._out.record(log.info, text, family=family.value, leftovers=sorted(names))
            case events.TakeoverFailed(family, error):
                cases = case_of(str(error)[:MAX_ERROR_CHARS])
                self._out.conditions.set(ProxyCondition.TAKEOVER_FAILING, cases, family)
            case events.CiliumFound() if "Cilium" not in self.facts:
                effect = "handles cluster IPs for pods; these connections get no failover"
                self.facts["Cilium"] = effect
                log.info("Cilium bypasses Service rules", effect=effect)

    def _node_changed(self, info: NodeInfo | None) -> None:
        if info is not None:
            self._out.record(log.info, "node", node=self._name, **msgspec.to_builtins(info))
            unsupported = {}
            if family := self._health.unavailable_primary_family(info):
                reason = self._health.unavailable[family]
                unsupported[family.value] = {"family": family.value, "reason": reason}
            self._out.conditions.set(ProxyCondition.FAMILY_UNSUPPORTED, unsupported)

        case = {
            "node": self._name,
            "unknown": "zone, addresses, pod CIDR, and which endpoints are local",
            "effect": "in nftables mode, node ports need --node-ip or --nodeport-addresses",
            "remedy": "set hostnameOverride (--node-name) to the Node's name, or create the Node",
        }
        if self._health.watches_node:
            exists = info is not None and info.exists
            self._out.conditions.set(ProxyCondition.NODE_NOT_FOUND, {} if exists else {"": case})
        elif info is None:  # manifests don't have to include the Node
            self._out.record(log.warning, "Node not found", **case)

    def _conflict_changed(self, event: events.ConflictChanged) -> None:
        family, conditions = event.family, self._out.conditions
        if not event.ongoing:
            conditions.set(ProxyCondition.RULES_CONTESTED, {}, family)
            conditions.set(ProxyCondition.KUBE_PROXY_RUNNING, {}, family)
        elif found := ", ".join(sorted(event.returned)):
            remedy = "stop it, then restart this agent to remove the rules it left behind"
            case = {"found": found, "remedy": remedy}
            conditions.set(ProxyCondition.KUBE_PROXY_RUNNING, {found: case}, family)
        else:
            conditions.set(ProxyCondition.KUBE_PROXY_RUNNING, {}, family)
            remedy = "stop kube-proxy, a second agent, or whatever keeps reloading the firewall"
            conditions.set(ProxyCondition.RULES_CONTESTED, {"": {"remedy": remedy}}, family)
