"""Find a misspelled or misindented field in a manifest, which decoding would skip silently."""

from typing import Any

import msgspec
from msgspec import inspect

from agent.proxy.cluster import objects
from agent.text import printable, truncate

#: The API's fields that onenth doesn't read. The ``kubernetes`` package has them too, but importing
#: it would slow down every ``render``, so only a test does.
_UNREAD = {
    **dict.fromkeys((objects.Service, objects.EndpointSlice, objects.Node), "apiVersion kind"),
    objects.ServiceCIDR: "apiVersion kind status",
    objects.Meta: """deletionGracePeriodSeconds finalizers generateName generation managedFields
        ownerReferences selfLink""",
    objects.ServiceSpec: """allocateLoadBalancerNodePorts externalName ipFamilies ipFamilyPolicy
        loadBalancerClass publishNotReadyAddresses selector trafficDistribution""",
    objects.ServicePortSpec: "appProtocol targetPort",
    objects.ServiceStatus: "conditions",
    objects.Ingress: "hostname ports",
    objects.SliceEndpoint: "deprecatedTopology hostname targetRef zone",
    objects.SlicePort: "appProtocol",
    objects.NodeSpec: "configSource externalID podPreemptionPolicy providerID unschedulable",
    objects.Taint: "effect timeAdded value",
    objects.NodeStatus: """allocatable capacity conditions config declaredFeatures features images
        nodeInfo phase runtimeHandlers volumesAttached volumesInUse""",
}


def _strict_type(schema: inspect.Type) -> Any:
    """Return a type that checks only the names of the fields, at every level that onenth reads."""
    match schema:
        case inspect.UnionType(types):
            return _strict_type(next(t for t in types if not isinstance(t, inspect.NoneType)))
        case inspect.ListType(inspect.StructType() as item):
            return list[_strict_type(item)] | None  # type: ignore[misc]
        case inspect.StructType(cls, fields):
            known = [(field.encode_name, _strict_type(field.type), None) for field in fields]
            known += [(name, Any, None) for name in _UNREAD.get(cls, "").split()]
            return msgspec.defstruct(cls.__name__, known, forbid_unknown_fields=True) | None
    return Any


_TYPES = {kind: _strict_type(inspect.type_info(cls)) for kind, cls in objects.KIND_TYPES.items()}


def first_unknown_field(kind: objects.Kind, document: dict[str, Any]) -> str:
    """Describe the first field of a valid object that Kubernetes lacks, or return "" if none."""
    try:
        msgspec.convert(document, _TYPES[kind])
    except msgspec.ValidationError as error:
        field = str(error).removeprefix("Object contains ")
        field = field.replace("Expected `str` - at `key`", "a key that isn't a string")
        fix = "replace its no-break spaces" if "\xa0" in field else "check spelling and indentation"
        return f"ignoring {printable(truncate(field, keep_end=True))}; {fix}"
    return ""
