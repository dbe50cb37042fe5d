"""The digest of the plugin's format follows the JSON, and nothing else."""

import enum
from typing import Any, Literal, NamedTuple

import msgspec
import pytest

from agent.diagnostics.plugin_format import format_digest

Color = enum.Enum("Color", {"RED": "red"})
MoreColors = enum.Enum("MoreColors", {"RED": "red", "BLUE": "blue"})


class Pair(NamedTuple):
    first: int
    second: int


class SwappedPair(NamedTuple):
    second: int
    first: int


def digest(*fields: Any, name: str = "Inner", **options: Any) -> str:
    """Return the digest of a report that has a struct with ``fields`` deep inside."""
    inner: Any = msgspec.defstruct(name, fields, **options)
    return format_digest((msgspec.defstruct("Report", [("rows", dict[str, list[inner | None]])]),))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([("a", int)], [("b", int)]),
        ([("a", int)], [("a", str)]),
        ([("a", int)], [("a", int | None)]),
        ([("a", int)], [("a", int), ("b", int, 0)]),
        ([("a", int)], [("a", int, 0)]),
        ([("a", int, 0)], [("a", int, 1)]),
        ([("a", Color)], [("a", MoreColors)]),
        ([("a", Literal["x"])], [("a", Literal["y"])]),
        ([("a", Pair)], [("a", SwappedPair)]),
        ([("a", tuple[int, int])], [("a", tuple[int, str])]),
        ([("a", dict[str, int])], [("a", dict[int, int])]),
    ],
)
def test_another_schema_has_another_digest(before: list[Any], after: list[Any]) -> None:
    assert digest(*before) != digest(*after)


def test_a_field_counts_by_its_name_in_json() -> None:
    assert digest(("last_sync", str), rename="camel") == digest(("lastSync", str))


def test_class_names_docstrings_and_the_order_of_fields_do_not_count() -> None:
    other = digest(("b", str), ("a", int), name="Other", namespace={"__doc__": "A docstring."})

    assert digest(("a", int), ("b", str)) == other
