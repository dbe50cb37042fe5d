"""Load the handwritten parity cases in ``own/``: cluster states and their expected iptables rules.

The rules were worked out from kube-proxy's documented behavior. Each YAML file has a ``cases`` list
in the format described in ``recorded/README.md``, and may define shared YAML anchors under other
keys. Node settings and expected chains that a case omits default to those in ``own/standing.yaml``.

To simulate a large cluster, ``extraEndpoints: N`` adds a Service with N unready endpoints.
"""

import copy
import functools
from pathlib import Path
from typing import Any

import yaml

from tests.support.parity_cases import Case

OWN = Path(__file__).parent / "own"


@functools.cache
def load_written() -> dict[str, Case]:
    """Return all cases, keyed by file stem and case name, as in ``node: an empty cluster``.

    The result is cached, so callers must not modify it.
    """
    defaults = _load(OWN / "standing.yaml")
    found: dict[str, Case] = {}
    for path in sorted(OWN.glob("*.yaml")):
        for case in _load(path).get("cases", ()):
            name = f"{path.stem}: {case['name']}"
            if name in found:
                raise ValueError(f"{path}: duplicate case name {case['name']!r}")
            found[name] = _with_defaults(case, defaults) | {"name": name}
    return found


def _load(path: Path) -> dict[str, Any]:
    content: dict[str, Any] = yaml.load(path.read_text("utf-8"), yaml.CSafeLoader)
    return content


def _with_defaults(case: dict[str, Any], defaults: dict[str, Any]) -> Case:
    """Return a copy of the case with the defaults filled in and ``extraEndpoints`` expanded."""
    expected = {
        table: chains | case["expected"].get(table, {})
        for table, chains in defaults["expected"].items()
    }
    expanded = copy.deepcopy(case)
    expanded |= {"config": defaults["config"] | case.get("config", {}), "expected": expected}
    expanded["written"] = True
    if count := case.get("extraEndpoints"):
        expanded["services"].append(_large_service())
        expanded["endpointSlices"].append(_large_slice(count))
    return expanded


def _large_service() -> dict[str, Any]:
    return {
        "metadata": {"namespace": "big", "name": "big"},
        "spec": {"clusterIP": "10.96.99.99", "ports": [{"name": "http", "port": 80}]},
    }


def _large_slice(count: int) -> dict[str, Any]:
    return {
        "metadata": {
            "namespace": "big",
            "name": "big-1",
            "labels": {"kubernetes.io/service-name": "big"},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 80}],
        "endpoints": [
            {
                "addresses": [f"10.65.{number // 250}.{number % 250 + 1}"],
                "conditions": {"ready": False},
            }
            for number in range(count)
        ],
    }


WRITTEN = load_written()
