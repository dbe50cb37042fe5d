"""A pytest plugin that keeps a full run short, by leaving repetitions to the nightly workflow.

Many tests in tests/extended make the same claim for each iptables backend, proxy mode or IP family.
Only one of these variants runs, unless the test is marked ``all_variants``. The choice depends only
on the test's name and its other parameters, so it is the same in every run. Cases that are marked
``nightly`` don't run at all.

Nothing is left out of a file that is named on the command line, or if ``ALL_CASES`` is set.
"""

import os
import zlib
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.paths import ROOT

ALL_CASES = bool(os.environ.get("ALL_CASES"))
_EXTENDED = ROOT / "tests/extended"
#: The parameters and fixtures that select a variant, if their value consists of ``_VARIANTS``.
_PARAMETERS = {
    "backend",
    "cluster",
    "family",
    "iptables_agent",
    "iptables_cluster",
    "node",
    "scene",
}
_VARIANTS = ("iptables", "legacy", "nft", "nftables", "IPv4", "IPv6")
#: Files run in this order, from the slowest to the quickest, so that all workers finish together.
_ORDER = (_EXTENDED / "deploy/guides", _EXTENDED / "kernel", _EXTENDED, ROOT / "tests/kernel")


@pytest.hookimpl(trylast=True)  # choose among the tests that -k and -m have left
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    if not ALL_CASES:
        omitted = _omitted([item for item in items if not session.isinitpath(item.path)])
        session.config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]
    ranks = {path: _rank(path) for path in {item.path for item in items}}
    items.sort(key=lambda item: ranks[item.path])


def _rank(path: Path) -> int:
    return next((i for i, each in enumerate(_ORDER) if path.is_relative_to(each)), len(_ORDER))


def _omitted(items: list[pytest.Item]) -> set[pytest.Item]:
    omitted = set()
    variants_by_case = defaultdict(list)
    for item in items:
        if item.get_closest_marker("nightly"):
            omitted.add(item)
        elif _has_variants(item):
            variants_by_case[_case(item)].append(item)
    for case, variants in variants_by_case.items():
        variants.sort(key=lambda item: item.name)
        del variants[zlib.crc32(case.encode()) % len(variants)]
        omitted.update(variants)
    return omitted


def _has_variants(item: pytest.Item) -> bool:
    return (
        hasattr(item, "callspec")
        and any(_is_variant(*parameter) for parameter in item.callspec.params.items())
        and item.path.is_relative_to(_EXTENDED)
        and not item.get_closest_marker("all_variants")
    )


def _is_variant(name: str, value: object) -> bool:
    parts = value if isinstance(value, tuple) else (value,)
    return name in _PARAMETERS and all(part in _VARIANTS for part in parts)


def _case(item: pytest.Item) -> str:
    """Return the test's ID without the words that name its variant."""
    words = [word for word in item.callspec.id.split("-") if word not in _VARIANTS]
    return "-".join([item.nodeid.partition("[")[0], *words])
