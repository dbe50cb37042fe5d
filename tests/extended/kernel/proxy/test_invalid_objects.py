"""Tests that a running agent keeps invalid API objects from affecting valid Services."""

import copy
import re
from collections.abc import Iterator
from typing import Any

import pytest

from agent.proxy.cluster.objects import Kind
from agent.proxy.state.limits import MAX_PORTS
from tests.support.fakes.poison import HONEST, QUIET, REJECTED, field_values, fields, poisoned
from tests.support.netns.running import BACKENDS, Host, RunningAgent, Tables
from tests.support.objects import endpoint, endpoint_slice, service

VALID_SERVICES = 50
API_VERSIONS = {Kind.SERVICE: "v1", Kind.SLICE: "discovery.k8s.io/v1"}
FAMILIES = ("IPv4", "IPv6")


def invalid_values() -> Iterator[tuple[Kind, str, Any, str | None]]:
    """Yield ``(kind, field path, value, reason)`` test cases for all fields except the metadata.

    ``reason`` says how the agent should react to the value:

    - A message: ignore part of the object, and log that message.
    - ``REJECTED``: ignore the whole object.
    - ``QUIET``: log nothing.
    - None: logging is optional.

    If several values of a field have the same ``reason``, only the first is used, except that all
    ``QUIET`` values are kept.
    """
    for kind in API_VERSIONS:
        for path, cls in fields(kind).items():
            if path.startswith("metadata"):
                continue
            seen: set[str | None] = set()
            for value, reason in field_values(kind, path, cls):
                if reason == QUIET or reason not in seen:
                    yield kind, path, value, reason
                seen.add(reason)


def put(host: Host, number: int, kind: Kind, path: str, value: Any) -> str:
    """Create a Service and its EndpointSlice, and return the name that they share.

    The object of the given ``kind`` has ``value`` at the field ``path``. The other one is valid.
    """
    name = f"evil-{number}"
    for object_kind, version in API_VERSIONS.items():
        obj = (
            poisoned(kind, path, value)
            if object_kind is kind
            else copy.deepcopy(HONEST[object_kind])
        )
        if object_kind is Kind.SERVICE and path != "spec.healthCheckNodePort" and obj["spec"]:
            obj["spec"]["healthCheckNodePort"] = 20_000 + number  # avoid port conflicts
        labels = {"kubernetes.io/service-name": name} if object_kind is Kind.SLICE else {}
        metadata = {"name": name, "namespace": "default", "labels": labels}
        obj |= {"kind": object_kind.value, "apiVersion": version, "metadata": metadata}
        host.api.put(obj)
    return name


def without_invalid_services(
    actual: dict[str, Tables], baseline: dict[str, Tables]
) -> dict[str, Tables]:
    """Return ``actual`` without the rules and chains that the invalid Services added.

    ``baseline`` is a snapshot of the tables from before those Services were created.
    """
    return {
        family: {
            table: {
                chain: [rule for rule in rules if "default/evil-" not in rule]
                for chain, rules in chains.items()
                if chain in baseline[family][table]
            }
            for table, chains in in_family.items()
        }
        for family, in_family in actual.items()
    }


def tables(agent: RunningAgent) -> dict[str, Tables]:
    return {family: agent.tables(family) for family in FAMILIES}


@pytest.mark.parametrize("backend", BACKENDS)
def test_invalid_objects_affect_no_other_service(host: Host, backend: str) -> None:
    """Add objects with invalid values in each field, and a Service with too many ports.

    No sync fails, and the rules of the 50 valid Services are unchanged. Each invalid object is
    logged and counted in a metric.
    """
    for n in range(1, VALID_SERVICES + 1):
        host.api.put(
            service(f"s{n}", f"10.96.1.{n}"), endpoint_slice(f"s{n}", endpoint(f"10.0.1.{n}"))
        )
    flags = ("--dispatch", "flat", "--iptables-sync-period", "1h")
    agent = host.agent(*flags, backend=backend).start()
    baseline = tables(agent)
    bad = [
        (put(host, number, kind, path, value), kind, reason)
        for number, (kind, path, value, reason) in enumerate(invalid_values())
    ]
    many = [{"name": f"p{n}", "port": n + 1, "protocol": "TCP"} for n in range(MAX_PORTS + 1)]
    host.api.put(service("evil-large", "10.96.9.1", ports=many))
    host.api.put(service("last", "10.96.1.99"), endpoint_slice("last", endpoint("10.0.1.99")))
    agent.wait_rules("10.0.1.99:8080")

    def objects_logged(event: str) -> set[str]:
        # The invalid Services all share the same addresses, so ignore the reports of conflicts.
        shared = re.compile(r"belongs to (a )?Service|^and \d+ more")
        lines = agent.logged(event)
        return {line["object"] for line in lines if not shared.search(line["reason"])}

    rejected = {f"default/{name}" for name, _, reason in bad if reason == REJECTED}
    partly = {f"default/{name}" for name, _, reason in bad if reason not in {REJECTED, QUIET, None}}
    partly.add("default/evil-large")
    assert objects_logged("invalid object ignored") == rejected
    unspecified = {f"default/{name}" for name, _, reason in bad if reason is None}
    partly_ignored = objects_logged("invalid part of object ignored")
    assert partly_ignored - unspecified == partly
    # Keep the EndpointSlice. Its deletion could arrive first and end the wait below while the
    # Service still has a REJECT rule.
    host.api.delete("Service", "last")
    agent.wait_rules("10.0.1.99:8080", gone=True)

    assert len(bad) > 100
    assert without_invalid_services(tables(agent), baseline) == baseline
    assert agent.logged("sync failed") == []
    quarantined = [agent.metric("onenth_quarantined_services", ip_family=f) for f in FAMILIES]
    assert quarantined == [0, 0]
    oversized = [agent.metric("onenth_oversized_services", ip_family=f) for f in FAMILIES]
    assert oversized == [1, 0]  # the Service with too many ports is IPv4-only
    counted = sum(
        agent.metric("onenth_invalid_objects", kind=kind.value) or 0 for kind in API_VERSIONS
    )
    lines = agent.logged("invalid part of object ignored")
    reported = {(line["kind"], line["object"]) for line in lines}
    assert counted == len(rejected) + len(reported)
