"""Parse a YAML or JSON manifest into Kubernetes objects, following kubectl's conventions."""

import contextlib
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
import yaml
from msgspec import inspect

from agent.proxy.cluster.deep_json import decode_json
from agent.proxy.cluster.objects import (
    KIND_TYPES,
    InvalidObjectError,
    Key,
    Kind,
    Object,
    decode,
    identify,
    key_of,
)
from agent.proxy.cluster.source import SourceError
from agent.proxy.cluster.unknown_fields import first_unknown_field
from agent.proxy.cluster.yaml_mistakes import UniqueKeyLoader, typing_hint
from agent.text import truncate

_API_VERSIONS = {
    "Service": "v1",
    "EndpointSlice": "discovery.k8s.io/v1",
    "Node": "v1",
    "ServiceCIDR": "networking.k8s.io/v1",
}
_SCHEMAS = {kind: inspect.type_info(cls) for kind, cls in KIND_TYPES.items()}


class ManifestError(SourceError):
    """A manifest file or directory can't be read, parsed or watched."""


class ManifestObject(msgspec.Struct, frozen=True):
    """One object found in a manifest, which may be invalid or of an unsupported kind."""

    path: str
    kind: str  # not limited to the kinds that onenth supports
    key: Key | None  # namespace and name; None if they cannot be read
    object: Object | None = None  # None if invalid or unsupported
    reason: str = ""  # why the object is ignored, if it is
    is_valid: bool = True  # False if decoding failed, as with a missing name or a mistyped field
    warning: str = ""  # about a field that is ignored, although the object isn't

    def __str__(self) -> str:
        return self.describe(self.reason)

    def describe(self, problem: str) -> str:
        """Prefix a message with the file and the object that it is about."""
        return f"{self.path}: {self.kind} {self.key or '(no name)'}: {problem}"


class _Header(msgspec.Struct, rename="camel"):
    """The top-level fields that identify a document's type and whether it is a list."""

    kind: str | None = None
    api_version: str | None = None
    items: list[Any] | msgspec.UnsetType | None = msgspec.UNSET


class KubernetesLoader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    """A safe YAML loader that leaves timestamps as strings, as they would be in JSON."""

    yaml_implicit_resolvers = {  # noqa: RUF012  as in PyYAML
        first: [resolver for resolver in resolvers if not resolver[0].endswith(":timestamp")]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


class _ManifestLoader(KubernetesLoader, UniqueKeyLoader):
    def on_duplicate(self, key: yaml.Node) -> None:
        fix = "remove one, or add the missing --- if a new object starts here"
        raise ValueError(f"line {key.start_mark.line + 1}: {_duplicate(key.value)}; {fix}")


def _duplicate(key: object) -> str:
    return f"duplicate key {truncate(repr(key))}"


def parse_manifest(path: str, data: bytes) -> list[ManifestObject]:
    """Return the objects in a manifest. Invalid ones are included, with ``is_valid`` set to False.

    ``data`` is the file's content. ``path`` is only used to label the results.

    Raises:
        ManifestError: The content is neither YAML nor JSON, or has a duplicate key.
    """
    try:
        return [obj for document in _documents(data) for obj in _objects(path, document)]
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        where = f"line {mark.line + 1}: " if mark else ""
        raise ManifestError(
            f"{where}{error.problem or error.context}{typing_hint(data)}"
        ) from error
    except yaml.reader.ReaderError as error:
        raise ManifestError(f"{error.reason}{typing_hint(data)}") from error
    except RecursionError as error:
        raise ManifestError("nested too deeply") from error
    except (yaml.YAMLError, ValueError, TypeError, LookupError, AttributeError) as error:
        # PyYAML can raise these built-in errors if a value doesn't fit its tag, as in ``!!bool x``.
        raise ManifestError(" ".join(str(error).split())) from error


def _documents(data: bytes) -> Iterable[object]:
    """Try JSON first. YAML includes it, but its parser takes thirty times as long."""
    with contextlib.suppress(json.JSONDecodeError, UnicodeDecodeError):
        text = data.decode(json.detect_encoding(data))  # as json.loads does
        return decode_json(lambda raw: list(_json_documents(raw.decode())), text.encode())
    return (value for value in yaml.load_all(data, _ManifestLoader) if value is not None)


def _json_documents(text: str) -> Iterator[object]:
    decoder = json.JSONDecoder(object_pairs_hook=_json_object)
    position = 0
    while position < len(text):
        if text[position].isspace():
            position += 1
        else:
            value, position = decoder.raw_decode(text, position)
            if value is not None:
                yield value


def _json_object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"{_duplicate(key)}; remove one")
    return fields


def _objects(path: str, document: Any, default_kind: str = "") -> Iterator[ManifestObject]:
    """Yield the objects in a document, expanding lists.

    Items of a typed list, such as a ServiceList, may omit ``kind`` and inherit it from the list.
    """
    try:
        header = msgspec.convert(document, _Header)
    except ValueError as error:
        yield ManifestObject(
            path, default_kind or "object", None, reason=str(error), is_valid=False
        )
        return

    kind = header.kind or default_kind
    if kind.endswith("List") and header.items is not msgspec.UNSET:
        for item in header.items or ():
            yield from _objects(path, item, kind.removesuffix("List"))
    elif not kind:
        key = identify(document)
        yield ManifestObject(path, "object", key, reason="it has no kind", is_valid=False)
    elif kind in _API_VERSIONS and header.api_version in {None, _API_VERSIONS[kind]}:
        yield _decode_object(path, Kind(kind), document)
    else:
        reason = f"{header.api_version or 'without apiVersion'} {kind} is not supported"
        if kind == "Endpoints":
            reason = "onenth reads EndpointSlices, not Endpoints"
        yield ManifestObject(path, kind, identify(document), reason=reason)


def _decode_object(path: str, kind: Kind, document: dict[str, Any]) -> ManifestObject:
    """Decode an object of a supported kind. Namespaced kinds default to the namespace "default"."""
    metadata = document.get("metadata")
    if isinstance(metadata, dict):
        namespace = metadata.get("namespace") or "default"
        metadata["namespace"] = "" if kind in {Kind.NODE, Kind.SERVICE_CIDR} else namespace
    try:
        obj = _decode_with_nulls(kind, document)
    except InvalidObjectError as error:
        return ManifestObject(
            path=path,
            kind=kind.value,
            key=error.key,
            object=None,
            reason=error.reason,
            is_valid=False,
        )
    warning = first_unknown_field(kind, document)
    return ManifestObject(path=path, kind=kind.value, key=key_of(obj), object=obj, warning=warning)


def _decode_with_nulls(kind: Kind, document: dict[str, Any]) -> Object:
    try:
        return decode(kind, document)
    except InvalidObjectError:  # looking for nulls takes longer than decoding, and few have any
        return decode(kind, _without_nulls(document, _SCHEMAS[kind]))


def _without_nulls(value: Any, schema: inspect.Type) -> Any:
    """Read nulls as the API server does: a null field is unset, and a null item or label is empty.

    A template produces them, as in ``annotations: {owner: }``. Unknown fields are dropped unread.
    """
    match schema, value:
        case inspect.UnionType(types), _:
            present = next(each for each in types if not isinstance(each, inspect.NoneType))
            return _without_nulls(value, present)
        case inspect.StructType(fields=fields), dict():
            return {
                field.encode_name: _without_nulls(value[field.encode_name], field.type)
                for field in fields
                if value.get(field.encode_name) is not None
            }
        case inspect.ListType(item_type), list():
            return [_without_nulls(item, item_type) for item in value]
        case inspect.DictType(value_type=value_type), dict():
            return {key: _without_nulls(item, value_type) for key, item in value.items()}
        case inspect.StrType() | inspect.StructType(), None:
            return "" if isinstance(schema, inspect.StrType) else {}
    return value
