"""Identify the format of what the kubectl plugin and a node's commands say to each other.

Decoding ignores unknown fields and fills in missing ones, so output in another format could pass
for a healthy node's. The plugin therefore accepts only agents whose digest equals its own.
"""

import functools
import hashlib
from typing import Any

import msgspec
from msgspec import inspect

from agent.diagnostics.node_report import NodeReport, NodeRequest
from agent.diagnostics.top.reading import Reading
from agent.diagnostics.verify_report import Verification
from agent.report.status.document import Status

#: The input of ``inspect``, and the JSON output of ``inspect``, ``status``, ``top`` and ``verify``.
SCHEMAS = (NodeRequest, NodeReport, Status, Reading, Verification)
#: Raise this for a change that the schemas don't show, such as a field's meaning or an option.
_REVISION = 1


class Identity(msgspec.Struct, frozen=True):
    """The output of ``onenth identify``. Plugins of all later versions must be able to read it."""

    version: str
    format: str


@functools.cache
def format_digest(schemas: tuple[type, ...] = SCHEMAS) -> str:
    """Return eight hex digits that change whenever the JSON of ``schemas`` does."""
    shapes = [_shape(kind) for kind in inspect.multi_type_info(schemas)]
    return hashlib.sha256(msgspec.json.encode([_REVISION, shapes], order="sorted")).hexdigest()[:8]


def _shape(kind: inspect.Type) -> Any:  # noqa: PLR0911  one for each kind of type
    """Describe a type's JSON.

    msgspec's JSON Schema won't do. It includes class names and docstrings, which the image strips,
    and its layout can differ between the library's releases.
    """
    match kind:
        case inspect.NamedTupleType() | inspect.StructType(array_like=True):
            return [_field_shape(field) for field in kind.fields]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
            return {field.encode_name: _field_shape(field) for field in kind.fields}
        case inspect.EnumType(cls):
            return ["enum", sorted(member.value for member in cls)]
        case inspect.LiteralType(values):
            return ["enum", values]
        case inspect.UnionType(types):
            return ["union", sorted(map(_shape, types), key=repr)]
        case inspect.CollectionType(item_type):
            return ["array", _shape(item_type)]
        case inspect.TupleType(item_types):
            return ["tuple", *map(_shape, item_types)]
        case inspect.DictType(key_type, value_type):
            return ["map", _shape(key_type), _shape(value_type)]
    return type(kind).__name__


def _field_shape(field: inspect.Field) -> list[Any]:
    """Include the default, since that is what a field means when the sender leaves it out."""
    default = [] if field.default is msgspec.NODEFAULT else [field.default]
    return [field.encode_name, _shape(field.type), field.required, *default]
