"""Storage for the fake API server: objects, a resourceVersion counter and recent changes.

The behavior follows https://kubernetes.io/docs/reference/using-api/api-concepts/. All kinds share
one resourceVersion counter. A list is a snapshot at one version, even if it is paginated. A watch
can resume from any recent version or, as with a real kube-apiserver, from a version that the
counter hasn't reached yet. If an object stops matching a watch's selector, the watch gets a DELETED
event. ``tests/extended/proxy/cluster/test_both_servers.py`` compares the fake with the real server.
"""

import base64
import bisect
import copy
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import msgspec

_ENCODE = msgspec.json.Encoder().encode
#: The supported field selectors. The last two apply to Services.
_SELECTABLE_FIELDS = {"metadata.name", "metadata.namespace", "spec.clusterIP", "spec.type"}
#: Number of snapshots to keep for paginated lists.
_MAX_SNAPSHOTS = 64


class Resource(msgspec.Struct, frozen=True):
    """A Kubernetes resource type that the fake API server supports."""

    kind: str
    api_version: str
    plural: str
    namespaced: bool = True

    @property
    def prefix(self) -> str:
        """The URL path of the API group and version, such as ``/apis/discovery.k8s.io/v1``."""
        root = "api" if "/" not in self.api_version else "apis"
        return f"/{root}/{self.api_version}"


RESOURCES = (
    Resource("Service", "v1", "services"),
    Resource("Node", "v1", "nodes", namespaced=False),
    Resource("EndpointSlice", "discovery.k8s.io/v1", "endpointslices"),
    Resource("Event", "events.k8s.io/v1", "events"),
    Resource("ServiceCIDR", "networking.k8s.io/v1", "servicecidrs", namespaced=False),
)
BY_KIND = {resource.kind: resource for resource in RESOURCES}


class Stored(msgspec.Struct, frozen=True):
    """One version of an object. ``content`` omits kind, apiVersion and resourceVersion."""

    namespace: str
    name: str
    labels: dict[str, str]
    version: int
    content: dict[str, Any]

    def body(self, version: int | None = None) -> bytes:
        """Return the object's JSON as it appears in a list, without kind and apiVersion.

        ``version``, if given, overrides the resourceVersion.
        """
        meta = {**self.content["metadata"], "resourceVersion": str(version or self.version)}
        return _ENCODE({**self.content, "metadata": meta})

    def whole(self, resource: Resource, version: int | None = None) -> bytes:
        """Return the same JSON as ``body``, but including kind and apiVersion."""
        head = f'{{"kind":"{resource.kind}","apiVersion":"{resource.api_version}",'
        return head.encode() + self.body(version)[1:]


class Change(msgspec.Struct, frozen=True):
    """One write to an object. ``before`` is None on creation, and ``now`` is None on deletion."""

    version: int
    before: Stored | None
    now: Stored | None


class GoneError(Exception):
    """The resourceVersion or the continue token has expired."""


def parse_selector(labels: str, fields: str) -> Callable[[Stored], bool]:
    """Return a predicate for the objects that match a ``labelSelector`` and a ``fieldSelector``.

    Raises:
        ValueError: A selector uses an unsupported field or syntax, such as ``key in (a)``.
    """
    tests = [_label_test(part.strip()) for part in labels.split(",") if part.strip()]
    tests += [_field_test(part.strip()) for part in fields.split(",") if part.strip()]
    return lambda stored: all(test(stored) for test in tests)


def _label_test(part: str) -> Callable[[Stored], bool]:
    if part.startswith("!"):
        return lambda stored: part[1:] not in stored.labels
    if "!=" in part:
        key, value = part.split("!=", 1)
        return lambda stored: stored.labels.get(key) != value
    if "=" in part:
        key, value = part.replace("==", "=").split("=", 1)
        return lambda stored: stored.labels.get(key) == value
    if " " in part:
        raise ValueError(f"unable to parse requirement: {part}")
    return lambda stored: part in stored.labels


def _field_test(part: str) -> Callable[[Stored], bool]:
    differs = "!=" in part
    key, separator, value = part.replace("==", "=").partition("!=" if differs else "=")
    if not separator or key not in _SELECTABLE_FIELDS:
        raise ValueError(f"field label not supported: {part}")

    def test(stored: Stored) -> bool:
        field: Any = stored.content
        for name in key.split("."):
            field = (field or {}).get(name)
        return ((field or "") == value) is not differs

    return test


class Page(msgspec.Struct, frozen=True):
    """One page of a list. ``token`` is the continue token, which is empty on the last page."""

    version: int
    items: list[Stored]
    token: str
    remaining: int


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class _Collection:
    """The current objects of one resource type, and their recent changes."""

    def __init__(self) -> None:
        self.objects: dict[tuple[str, str], Stored] = {}
        self.changes: list[Change] = []
        #: The oldest version from which a new watch can start.
        self.floor = 0
        #: Changes up to this version are no longer in ``changes``.
        self.trimmed = 0


class Store:
    """A thread-safe object store that keeps the last ``window`` changes of each resource type.

    Attributes:
        condition: Guards all state, and is notified when an object is written or deleted.
        version: The latest resourceVersion.
    """

    def __init__(self, window: int = 100_000) -> None:
        self.condition = threading.Condition()
        self.version = 1000
        self._window = window
        self._collections = {resource.plural: _Collection() for resource in RESOURCES}
        self._snapshots: OrderedDict[str, list[Stored]] = OrderedDict()
        self._serial = 0
        self.back_up()

    def put(self, obj: dict[str, Any]) -> Stored:
        """Create or replace an object, which must include ``kind``, and return it as stored.

        If the object is unchanged, it keeps its resourceVersion and watches see no event.
        """
        resource = BY_KIND[obj["kind"]]
        metadata = dict(obj["metadata"])
        namespace = metadata.get("namespace") or "default" if resource.namespaced else ""
        if namespace:
            metadata["namespace"] = namespace
        metadata.pop("resourceVersion", None)
        content = {k: v for k, v in obj.items() if k not in {"kind", "apiVersion", "metadata"}}
        content = {"metadata": metadata, **content}
        with self.condition:
            collection = self._collections[resource.plural]
            key = (namespace, metadata["name"])
            before = collection.objects.get(key)
            created = before.content["metadata"]["creationTimestamp"] if before else _now()
            metadata.setdefault("creationTimestamp", created)
            if before is not None and before.content == content:
                return before
            self.version += 1
            labels = metadata.get("labels") or {}
            now = Stored(namespace, metadata["name"], labels, self.version, content)
            collection.objects[key] = now
            self._record(collection, Change(self.version, before, now))
            return now

    def delete(self, kind: str, name: str, namespace: str = "default") -> Stored | None:
        """Delete an object and return it, or return None if it doesn't exist."""
        resource = BY_KIND[kind]
        with self.condition:
            collection = self._collections[resource.plural]
            key = (namespace if resource.namespaced else "", name)
            before = collection.objects.pop(key, None)
            if before is not None:
                self.version += 1
                self._record(collection, Change(self.version, before, None))
            return before

    def get(self, resource: Resource, namespace: str, name: str) -> Stored | None:
        """Return an object, or None if it is missing. ``namespace`` is "" if cluster-scoped."""
        with self.condition:
            return self._collections[resource.plural].objects.get((namespace, name))

    def keys(self) -> set[tuple[str, str, str]]:
        """Return ``(kind, namespace, name)`` for every object."""
        with self.condition:
            return {
                (resource.kind, *key)
                for resource in RESOURCES
                for key in self._collections[resource.plural].objects
            }

    def compact(self) -> None:
        """Expire old resourceVersions and all list continue tokens. Open watches keep working."""
        with self.condition:
            for collection in self._collections.values():
                collection.floor = self.version
            self._snapshots.clear()

    def back_up(self) -> None:
        """Save the current state for ``restore``, like taking an etcd snapshot."""
        with self.condition:
            self._backup = self.version, copy.deepcopy(self._collections)

    def restore(self) -> None:
        """Roll the objects and the resourceVersion back to the last ``back_up``."""
        with self.condition:
            self.version, self._collections = self._backup

    def page(
        self, resource: Resource, selects: Callable[[Stored], bool], limit: int, token: str
    ) -> Page:
        """Return one page of the objects that match ``selects``.

        An empty continue ``token`` starts a new list. A ``limit`` of 0 means no limit.

        Raises:
            GoneError: The continue token has expired.
        """
        with self.condition:
            if token:
                name, version, offset = base64.urlsafe_b64decode(token).decode().split(":")
                if name not in self._snapshots:
                    raise GoneError("The provided continue parameter is too old")
                items = self._snapshots[name]
            else:
                self._serial += 1
                name, version, offset = f"snapshot{self._serial}", str(self.version), "0"
                objects = self._collections[resource.plural].objects
                items = [objects[key] for key in sorted(objects) if selects(objects[key])]
            start = int(offset)
            end = start + limit if limit else len(items)
            next_token = ""
            if end < len(items):
                self._snapshots[name] = items
                while len(self._snapshots) > _MAX_SNAPSHOTS:
                    self._snapshots.popitem(last=False)
                next_token = base64.urlsafe_b64encode(f"{name}:{version}:{end}".encode()).decode()
            return Page(int(version), items[start:end], next_token, max(0, len(items) - end))

    def check(self, resource: Resource, version: int) -> None:
        """Raise GoneError if ``version`` is too old to start a watch from."""
        with self.condition:
            floor = self._collections[resource.plural].floor
        if version < floor:
            raise GoneError(f"too old resource version: {version} ({floor})")

    def since(self, resource: Resource, version: int) -> list[Change]:
        """Return the changes after ``version`` for an open watch. Call with ``condition`` held.

        Raises:
            GoneError: The watch is so far behind that some of the changes have been discarded.
        """
        collection = self._collections[resource.plural]
        if version < collection.trimmed:
            raise GoneError(f"too old resource version: {version} ({collection.trimmed})")
        start = bisect.bisect_right(collection.changes, version, key=lambda c: c.version)
        return collection.changes[start:]

    def _record(self, collection: _Collection, change: Change) -> None:
        collection.changes.append(change)
        excess = len(collection.changes) - self._window
        if excess > 0:
            collection.trimmed = collection.changes[excess - 1].version
            collection.floor = max(collection.floor, collection.trimmed)
            del collection.changes[:excess]
        self.condition.notify_all()
