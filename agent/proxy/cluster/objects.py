"""The fields of Service, EndpointSlice, Node and ServiceCIDR that the agent reads.

Objects are untrusted input. Fields can be absent or null (the API allows ``ports: null``), and
unknown fields are skipped. A field with the wrong type invalidates only its own object, not the
rest of the list.

Field meanings: https://kubernetes.io/docs/reference/kubernetes-api/ (Service v1,
EndpointSlice discovery.k8s.io/v1, Node v1, ServiceCIDR networking.k8s.io/v1).
"""

import enum
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from agent.proxy.cluster.deep_json import decode_json

#: On an EndpointSlice, the name of the Service that it belongs to.
LABEL_SERVICE_NAME = "kubernetes.io/service-name"
#: Assigns a Service and its EndpointSlices to another proxy, so onenth ignores them.
LABEL_PROXY_NAME = "service.kubernetes.io/service-proxy-name"
#: Marks the EndpointSlices of headless Services, which onenth ignores.
LABEL_HEADLESS = "service.kubernetes.io/headless"
LABEL_ZONE = "topology.kubernetes.io/zone"
ANNOTATION_TRIGGER_TIME = "endpoints.kubernetes.io/last-change-trigger-time"
ANNOTATION_SOURCE_RANGES = "service.beta.kubernetes.io/load-balancer-source-ranges"
ANNOTATION_AZURE_TAGS = "service.beta.kubernetes.io/azure-allowed-service-tags"
ANNOTATION_PREFIX = "onenth.dev/"
ANNOTATION_ALGORITHM = f"{ANNOTATION_PREFIX}algorithm"
ANNOTATION_FAILOVER = f"{ANNOTATION_PREFIX}failover"
#: Decoding keeps only the labels and annotations whose keys start with one of these.
_USED_KEY_PREFIXES = (
    LABEL_SERVICE_NAME,
    LABEL_PROXY_NAME,
    LABEL_HEADLESS,
    LABEL_ZONE,
    ANNOTATION_TRIGGER_TIME,
    ANNOTATION_SOURCE_RANGES,
    ANNOTATION_AZURE_TAGS,
    ANNOTATION_PREFIX,
)

#: Label selectors for lists and watches. Only EndpointSlices are filtered by the headless label:
#: controllers set it on slices, and it has no meaning on a Service.
SERVICE_SELECTOR = f"!{LABEL_PROXY_NAME}"
SLICE_SELECTOR = f"!{LABEL_PROXY_NAME},!{LABEL_HEADLESS}"


#: The API's integers. ``agent.proxy.state`` checks their ranges, so that a bad number only costs
#: its own entry: the API server stores any value as an EndpointSlice's port.
Int32 = Annotated[int, msgspec.Meta(ge=-(2**31), lt=2**31)]
#: A valid port number, where 0 means unset.
Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]


class Kind(enum.Enum):
    """A kind of object that the agent watches; the value is the API's name for it."""

    SERVICE = "Service"
    SLICE = "EndpointSlice"
    NODE = "Node"
    SERVICE_CIDR = "ServiceCIDR"


#: The agent programs no rules until it has listed these kinds. They are also the only kinds that
#: affect its readiness and health.
REQUIRED_KINDS = (Kind.SERVICE, Kind.SLICE, Kind.NODE)


class Key(msgspec.Struct, frozen=True, order=True, gc=False):
    """Identifies an object of a given kind. ``namespace`` is empty for cluster-scoped objects."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


class Struct(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """Base class for API types. It maps snake_case attributes to camelCase JSON fields."""


class Meta(Struct, frozen=True):
    name: str = ""
    namespace: str | None = None
    uid: str | None = None
    resource_version: str = ""
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None
    creation_timestamp: str | None = None
    deletion_timestamp: str | None = None


class ServicePortSpec(Struct, frozen=True):
    port: Int32 = 0
    name: str | None = None
    protocol: str | None = None
    node_port: Int32 | None = None


class ClientIPConfig(Struct, frozen=True):
    timeout_seconds: Int32 | None = None


class AffinityConfig(Struct, frozen=True):
    client_ip: ClientIPConfig | None = msgspec.field(default=None, name="clientIP")


class ServiceSpec(Struct, frozen=True):
    type: str | None = None
    cluster_ip: str | None = msgspec.field(default=None, name="clusterIP")
    cluster_ips: list[str] | None = msgspec.field(default=None, name="clusterIPs")
    ports: list[ServicePortSpec] | None = None
    external_ips: list[str] | None = msgspec.field(default=None, name="externalIPs")
    load_balancer_ip: str | None = msgspec.field(default=None, name="loadBalancerIP")
    load_balancer_source_ranges: list[str] | None = None
    external_traffic_policy: str | None = None
    internal_traffic_policy: str | None = None
    health_check_node_port: Int32 | None = None
    session_affinity: str | None = None
    session_affinity_config: AffinityConfig | None = None


class Ingress(Struct, frozen=True):
    ip: str | None = None
    ip_mode: str | None = None


class LoadBalancerStatus(Struct, frozen=True):
    ingress: list[Ingress] | None = None


class ServiceStatus(Struct, frozen=True):
    load_balancer: LoadBalancerStatus | None = None


class Service(Struct, frozen=True):
    metadata: Meta = Meta()
    spec: ServiceSpec = ServiceSpec()
    status: ServiceStatus | None = None


class Conditions(Struct, frozen=True):
    """An endpoint's conditions. The API defines a null ``ready`` or ``serving`` as true."""

    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None


class HintTarget(Struct, frozen=True):
    name: str = ""


class Hints(Struct, frozen=True):
    """Topology hints of an endpoint (KEP-2433, KEP-3015)."""

    for_zones: list[HintTarget] | None = None
    for_nodes: list[HintTarget] | None = None


class SliceEndpoint(Struct, frozen=True):
    """An endpoint in an EndpointSlice. Per the API reference, only the first address is used."""

    addresses: list[str] | None = None
    conditions: Conditions | None = None
    node_name: str | None = None
    hints: Hints | None = None


class SlicePort(Struct, frozen=True):
    """A port in an EndpointSlice. If ``port`` is null, the entry is valid but can't be proxied."""

    name: str | None = None
    protocol: str | None = None
    port: Int32 | None = None


class EndpointSlice(Struct, frozen=True):
    metadata: Meta = Meta()
    address_type: str = ""
    endpoints: list[SliceEndpoint] | None = None
    ports: list[SlicePort] | None = None


class Taint(Struct, frozen=True):
    key: str = ""


class NodeSpec(Struct, frozen=True):
    pod_cidr: str | None = msgspec.field(default=None, name="podCIDR")
    pod_cidrs: list[str] | None = msgspec.field(default=None, name="podCIDRs")
    taints: list[Taint] | None = None


class NodeAddress(Struct, frozen=True):
    type: str = ""
    address: str = ""


class DaemonEndpoint(Struct, frozen=True):
    port: int | None = msgspec.field(default=None, name="Port")  # capitalized in the API


class NodeDaemonEndpoints(Struct, frozen=True):
    kubelet: DaemonEndpoint | None = msgspec.field(default=None, name="kubeletEndpoint")


class NodeStatus(Struct, frozen=True):
    addresses: list[NodeAddress] | None = None
    daemons: NodeDaemonEndpoints | None = msgspec.field(default=None, name="daemonEndpoints")


class Node(Struct, frozen=True):
    metadata: Meta = Meta()
    spec: NodeSpec | None = None
    status: NodeStatus | None = None


class ServiceCIDRSpec(Struct, frozen=True):
    cidrs: list[str] | None = None


class ServiceCIDR(Struct, frozen=True):
    """Ranges from which the API server allocates cluster IPs."""

    metadata: Meta = Meta()
    spec: ServiceCIDRSpec | None = None


Object = Service | EndpointSlice | Node | ServiceCIDR
KIND_TYPES: dict[Kind, type[Any]] = {
    Kind.SERVICE: Service,
    Kind.SLICE: EndpointSlice,
    Kind.NODE: Node,
    Kind.SERVICE_CIDR: ServiceCIDR,
}
_DECODERS = {kind: msgspec.json.Decoder(cls) for kind, cls in KIND_TYPES.items()}


class _Name(Struct, frozen=True):
    name: str
    namespace: str | None = None


class _Named(Struct, frozen=True):
    metadata: _Name


_NAMED = msgspec.json.Decoder(_Named)


class InvalidObjectError(ValueError):
    """An object failed to decode. ``key`` is None if its name couldn't be determined."""

    def __init__(self, kind: Kind, key: Key | None, reason: str) -> None:
        self.key = key
        self.reason = reason
        super().__init__(f"{kind.value} {key or '(no name)'} cannot be used: {reason}")


def decode(kind: Kind, source: bytes | msgspec.Raw | dict[str, Any]) -> Object:
    """Decode an object from JSON or a parsed dict, dropping unused labels and annotations.

    Raises:
        InvalidObjectError: The JSON is malformed, a field has the wrong type or is out of range, or
            the object has no name.
    """
    try:
        obj: Object = (
            msgspec.convert(source, KIND_TYPES[kind])
            if isinstance(source, dict)
            else decode_json(_DECODERS[kind].decode, source)
        )
    except ValueError as error:
        raise InvalidObjectError(kind, identify(source), str(error)) from error
    if not obj.metadata.name:
        raise InvalidObjectError(kind, None, "metadata.name is empty")
    labels, annotations = (
        _keep_used_keys(obj.metadata.labels),
        _keep_used_keys(obj.metadata.annotations),
    )
    return replace(obj, metadata=replace(obj.metadata, labels=labels, annotations=annotations))


def _keep_used_keys(entries: dict[str, str] | None) -> dict[str, str] | None:
    """Drop the labels or annotations that onenth doesn't read, to save memory."""
    if not entries:
        return entries
    return {key: text for key, text in entries.items() if key.startswith(_USED_KEY_PREFIXES)}


def key_of(obj: Object) -> Key:
    """Return an object's namespace and name, using "" if it has no namespace."""
    return Key(obj.metadata.namespace or "", obj.metadata.name)


def is_proxied(obj: Object) -> bool:
    """Return whether onenth should handle an object, based on its labels.

    This is the local equivalent of ``SERVICE_SELECTOR`` and ``SLICE_SELECTOR``.
    """
    labels = obj.metadata.labels or {}
    headless = isinstance(obj, EndpointSlice) and LABEL_HEADLESS in labels
    return LABEL_PROXY_NAME not in labels and not headless


def identify(source: bytes | msgspec.Raw | dict[str, Any]) -> Key | None:
    """Extract the namespace and name from a possibly invalid object, or None if that fails."""
    try:
        named = (
            msgspec.convert(source, _Named)
            if isinstance(source, dict)
            else decode_json(_NAMED.decode, source)
        )
    except ValueError:
        return None
    return Key(named.metadata.namespace or "", named.metadata.name)
