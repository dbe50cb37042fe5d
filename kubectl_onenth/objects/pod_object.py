"""The kubectl plugin's view of a Kubernetes Pod: its IPs, labels, ports and container states."""

from collections.abc import Iterable, Mapping

import msgspec

from agent.addresses import Family, parse_ip
from agent.proxy.cluster.objects import Meta, Struct

#: Labels that Kubernetes adds automatically, and that can differ between pods of one workload.
_GENERATED_LABELS = {
    "pod-template-hash",
    "controller-revision-hash",
    "pod-template-generation",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
}


class ContainerPort(Struct, frozen=True):
    """A port declared in a container's spec. The container may also listen on undeclared ports."""

    container_port: int = 0
    name: str = ""
    protocol: str = "TCP"

    def describe(self, wanted_protocol: str) -> str:
        """Format the port as ``53/UDP (dns)``. TCP is omitted if it's the protocol wanted."""
        text = f"{self.container_port}/{self.protocol}"
        if wanted_protocol == "TCP":
            text = text.removesuffix("/TCP")
        return f"{text} ({self.name})" if self.name else text


class _Container(Struct, frozen=True):
    name: str = ""
    image: str = ""
    args: list[str] | None = None
    ports: list[ContainerPort] | None = None
    restart_policy: str = ""


class _DnsConfig(Struct, frozen=True):
    nameservers: list[str] | None = None


class _PodSpec(Struct, frozen=True):
    node_name: str = ""
    containers: list[_Container] | None = None
    init_containers: list[_Container] | None = None
    host_network: bool = False
    dns_policy: str = "ClusterFirst"
    dns_config: _DnsConfig = _DnsConfig()


class _StateDetails(Struct, frozen=True):
    reason: str = ""
    message: str = ""
    exit_code: int = 0
    finished_at: str | None = None


class ContainerStatus(Struct, frozen=True):
    """An entry in a pod's ``containerStatuses`` or ``initContainerStatuses``.

    ``state`` and ``last_state`` have at most one key: ``waiting``, ``running`` or ``terminated``.
    """

    name: str = ""
    ready: bool = False
    started: bool | None = None
    restart_count: int = 0
    image_id: str = msgspec.field(default="", name="imageID")
    state: dict[str, _StateDetails] | None = None
    last_state: dict[str, _StateDetails] | None = None


class _PodMeta(Meta, frozen=True):
    uid: str = ""


class _PodAddress(Struct, frozen=True):
    ip: str = ""


class _PodCondition(Struct, frozen=True):
    type: str = ""
    status: str = ""
    reason: str = ""
    message: str = ""


class _PodStatus(Struct, frozen=True):
    phase: str = ""
    pod_ips: list[_PodAddress] | None = msgspec.field(default=None, name="podIPs")
    conditions: list[_PodCondition] | None = None
    container_statuses: list[ContainerStatus] | None = None
    init_container_statuses: list[ContainerStatus] | None = None


class _AttachedNetwork(Struct, frozen=True):
    name: str = ""
    default: bool = False  # whether this is the cluster's pod network
    gateway: list[str] | None = None


class PodObject(Struct, frozen=True):
    """The fields of a Pod that the plugin reads."""

    metadata: _PodMeta = _PodMeta()
    spec: _PodSpec = _PodSpec()
    status: _PodStatus = _PodStatus()

    @property
    def name(self) -> str:
        """The pod's name, without a namespace prefix."""
        return self.metadata.name

    @property
    def namespace(self) -> str:
        """The pod's namespace, or an empty string if unset."""
        return self.metadata.namespace or ""

    @property
    def labels(self) -> dict[str, str]:
        """All labels, including those that Kubernetes generates. Never None."""
        return self.metadata.labels or {}

    @property
    def template_labels(self) -> dict[str, str]:
        """The labels that replicas share, without generated ones such as ``pod-template-hash``."""
        return {key: value for key, value in self.labels.items() if key not in _GENERATED_LABELS}

    @property
    def ips(self) -> dict[Family, str]:
        """The valid IPs in ``status.podIPs``, with the primary IP family first."""
        return ips_by_family(address.ip for address in self.status.pod_ips or ())

    @property
    def containers(self) -> list[_Container]:
        """The regular containers, followed by the sidecars (init containers that keep running)."""
        init_containers = self.spec.init_containers or ()
        sidecars = [init for init in init_containers if init.restart_policy == "Always"]
        return [*(self.spec.containers or ()), *sidecars]

    @property
    def ports(self) -> list[ContainerPort]:
        """The ports declared by all containers, including sidecars."""
        return [port for container in self.containers for port in container.ports or ()]

    @property
    def declares_ports(self) -> bool:
        """Whether every regular container declares at least one port.

        If so, ``ports`` probably includes the application's ports. One container isn't enough: a
        service mesh's injected proxy may declare ports while the application declares none.
        """
        return all(container.ports for container in self.spec.containers or ())

    @property
    def container_statuses(self) -> list[ContainerStatus]:
        """The statuses of all containers, with init containers first."""
        status = self.status
        return [*(status.init_container_statuses or ()), *(status.container_statuses or ())]

    @property
    def restart_count(self) -> int:
        """How often its containers have been restarted, in all."""
        return sum(status.restart_count for status in self.container_statuses)

    @property
    def has_terminated(self) -> bool:
        """Whether the pod's containers have exited for good, so that it can't be an endpoint."""
        return self.status.phase in {"Succeeded", "Failed"}

    @property
    def default_route_network(self) -> str:
        """The additional network to which Multus has moved the pod's default route, if any."""
        status = (self.metadata.annotations or {}).get("k8s.v1.cni.cncf.io/network-status", "[]")
        try:
            networks = msgspec.json.decode(status, type=list[_AttachedNetwork])
        except msgspec.DecodeError, RecursionError:  # anyone who can edit the pod can write it
            return ""
        return next((each.name for each in networks if each.gateway and not each.default), "")

    def container(self, name: str) -> _Container | None:
        """Return the named container or sidecar, or None if there is none."""
        for container in self.containers:
            if container.name == name:
                return container
        return None

    def declared_port(self, port: int | str, protocol: str) -> int:
        """Look up a declared port by name or number, and return its number, or 0 if not found."""
        for declared in self.ports:
            has_protocol = declared.protocol == protocol.upper()
            if has_protocol and port in {declared.name, declared.container_port}:
                return declared.container_port
        return 0

    def port_number(self, port: int | str, protocol: str) -> int:
        """Resolve a port name to its number, or to 0 if unknown. A number is returned as is."""
        return port if isinstance(port, int) else self.declared_port(port, protocol)


def ips_by_family(texts: Iterable[str]) -> dict[Family, str]:
    """Return the first valid address of each IP family, in its canonical form."""
    ips: dict[Family, str] = {}
    for text in texts:
        if parsed := parse_ip(text):
            family, ip = parsed
            ips.setdefault(family, ip)
    return ips


def labels_text(labels: Mapping[str, str]) -> str:
    """Format labels as a selector sorted by key, such as ``app=web,tier=front``."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))
