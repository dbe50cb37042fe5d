"""Pair each of the cluster's Nodes with the onenth agent pod that runs on it."""

import re
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from agent.diagnostics.probe.plan import shuffled, take_in_turn
from agent.proxy.cluster.objects import LABEL_ZONE, Meta, NodeAddress, Struct
from agent.text import group_by
from kubectl_onenth.objects.pod_object import ContainerStatus, PodObject

#: The agent's pod label and container name. Both must match the manifests and the Helm chart.
AGENT_SELECTOR = "app.kubernetes.io/name=onenth"
AGENT_CONTAINER = "onenth"
#: kube-proxy's pod labels: that of kubeadm's DaemonSet, and that of static pods, as on GKE.
KUBE_PROXY_SELECTORS = ("k8s-app=kube-proxy", "component=kube-proxy")
#: With more agents than this, ``explain`` and ``top`` ask a sample of this size.
MAX_NODES = 100
#: kubeadm and Talos put this label on control plane nodes.
LABEL_NO_LOAD_BALANCERS = "node.kubernetes.io/exclude-from-external-load-balancers"


class _Condition(Struct, frozen=True):
    type: str = ""
    status: str = ""


class _NodeStatus(Struct, frozen=True):
    addresses: list[NodeAddress] | None = None
    conditions: list[_Condition] | None = None


class NodeObject(Struct, frozen=True):
    """The fields of a Node that the plugin reads."""

    metadata: Meta = Meta()
    status: _NodeStatus = _NodeStatus()


class AgentPod(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of a pod in the onenth DaemonSet.

    Attributes:
        image: The image ID, or the image name if there is no ID yet. Pods with the same value are
            assumed to run the same version.
        not_running: Why the container isn't running, such as ``CrashLoopBackOff``. Empty if it is.
        is_observer: Whether the pod idles alongside kube-proxy (observe mode), in which case
            ``onenth status`` isn't available.
    """

    name: str
    image: str
    is_ready: bool = True
    not_running: str = ""
    is_observer: bool = False


class ClusterNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node and its agent pod, if it has one.

    Attributes:
        ips: The node's InternalIP addresses.
        is_unsupported: Whether the node has no agent and isn't expected to, as on Fargate.
        has_kube_proxy: Whether a ready kube-proxy serves it instead of an agent, as in a migration.
    """

    name: str
    zone: str = ""
    ips: tuple[str, ...] = ()
    is_ready: bool = True
    agent: AgentPod | None = None
    is_unsupported: bool = False
    external_ips: tuple[str, ...] = ()
    has_kube_proxy: bool = False
    is_excluded_from_load_balancers: bool = False

    @property
    def has_running_agent(self) -> bool:
        """Whether the node has an agent pod, and its container was last known to be running."""
        return self.agent is not None and not self.agent.not_running

    @property
    def is_responsive(self) -> bool:
        """Whether the node is ready and its agent is running, so that commands should work."""
        return self.is_ready and self.has_running_agent

    def has_address(self, ip: str) -> bool:
        """Return whether ``ip`` is one of the node's InternalIP or ExternalIP addresses."""
        return ip in self.ips or ip in self.external_ips


class NodeSample(msgspec.Struct, frozen=True):
    """The names of the nodes that a command asked, out of ``total`` that have a running agent."""

    nodes: list[str]
    total: int

    def select(self, nodes: Iterable[ClusterNode]) -> list[ClusterNode]:
        """Return the sampled nodes, and those without a running agent, which cost no request."""
        return [node for node in nodes if node.name in self.nodes or not node.has_running_agent]


def cluster_nodes(nodes: Iterable[NodeObject], pods: Iterable[PodObject]) -> list[ClusterNode]:
    """Return the nodes with their agents, sorted by name.

    If a node has several agent pods, as during a rollout, prefer a ready one, then a running one.
    """
    agents: dict[str, list[AgentPod]] = {}
    for pod in pods:
        if agent := _agent_pod(pod):
            agents.setdefault(pod.spec.node_name, []).append(agent)
    result = [_cluster_node(node, agents.get(node.metadata.name, [])) for node in nodes]
    return sorted(result, key=lambda node: _natural_order(node.name))


def with_kube_proxy(nodes: Iterable[ClusterNode], pods: Iterable[PodObject]) -> list[ClusterNode]:
    """Mark the nodes without an agent on which one of kube-proxy's ``pods`` is ready."""
    served = {
        pod.spec.node_name
        for pod in pods
        if pod.metadata.deletion_timestamp is None
        and {status.ready for status in pod.status.container_statuses or ()} == {True}
    }
    return [
        msgspec.structs.replace(node, has_kube_proxy=node.agent is None and node.name in served)
        for node in nodes
    ]


def nodes_to_check(selected: Sequence[ClusterNode], names: Sequence[str]) -> list[ClusterNode]:
    """Filter out the nodes that aren't expected to run an agent, such as Fargate nodes.

    Nodes in ``names`` (from ``--node``) are always kept. If no node would be left, all are kept.
    """
    nodes = [node for node in selected if not node.is_unsupported or node.name in names]
    return nodes or list(selected)


def take_sample(nodes: Iterable[ClusterNode], hosts: Iterable[str]) -> NodeSample | None:
    """Choose ``MAX_NODES`` nodes to ask, or return None if there are no more than that.

    Equal shares go to the ``hosts`` of the Service's endpoints, to the nodes whose agents aren't
    ready, and to the other nodes, which are taken from each zone in turn.
    """
    agents = {node.name: node for node in nodes if node.has_running_agent}
    if len(agents) <= MAX_NODES:
        return None
    names = shuffled(agents)
    unready = (name for name in names if (pod := agents[name].agent) and not pod.is_ready)
    zones = group_by(names, lambda name: agents[name].zone).values()
    groups = shuffled(agents.keys() & hosts), unready, take_in_turn(zones, MAX_NODES)
    return NodeSample(sorted(take_in_turn(groups, MAX_NODES), key=_natural_order), len(agents))


def _is_unsupported(labels: Mapping[str, str]) -> bool:
    """Return whether the DaemonSet skips a node. This mirrors the chart's node affinity."""
    return (
        labels.get("kubernetes.io/os", "linux") != "linux"
        or labels.get("eks.amazonaws.com/compute-type") in {"fargate", "auto"}
        or labels.get("type") == "virtual-kubelet"
        or labels.get("liqo.io/type") == "virtual-node"
        or "node-role.kubernetes.io/virtual-node" in labels
    )


def _natural_order(name: str) -> str:
    """Return a key that sorts worker-9 before worker-10."""
    return re.sub(r"[0-9]+", lambda number: number[0].zfill(12), name)


def _cluster_node(node: NodeObject, agents: list[AgentPod]) -> ClusterNode:
    addresses = node.status.addresses or ()
    labels = node.metadata.labels or {}
    return ClusterNode(
        name=node.metadata.name,
        zone=labels.get(LABEL_ZONE, ""),
        ips=tuple(entry.address for entry in addresses if entry.type == "InternalIP"),
        is_ready=_Condition("Ready", "True") in (node.status.conditions or ()),
        agent=max(agents, key=lambda pod: (pod.is_ready, not pod.not_running), default=None),
        is_unsupported=not agents and _is_unsupported(labels),
        is_excluded_from_load_balancers=LABEL_NO_LOAD_BALANCERS in labels,
        external_ips=tuple(entry.address for entry in addresses if entry.type == "ExternalIP"),
    )


def _agent_pod(pod: PodObject) -> AgentPod | None:
    """Summarize an agent pod, or return None if it has no ``onenth`` container."""
    container = pod.container(AGENT_CONTAINER)
    if container is None:
        return None

    statuses = {status.name: status for status in pod.status.container_statuses or ()}
    status = statuses.get(container.name, ContainerStatus())
    states = status.state or {}
    reason = next((details.reason for details in states.values()), "")
    return AgentPod(
        name=pod.metadata.name,
        image=status.image_id or container.image,
        is_ready=status.ready and pod.metadata.deletion_timestamp is None,
        not_running="" if "running" in states else reason or pod.status.phase or "Unknown",
        is_observer="observe" in (container.args or ()),
    )
