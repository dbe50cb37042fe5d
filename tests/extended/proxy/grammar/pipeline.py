"""Run raw API data through the agent in-process, and validate the iptables rules that it writes.

The bytes are decoded, stored, compiled to rules and written to a fake kernel. All input to
iptables-restore is checked against the grammar of allowed rules in
``tests.extended.proxy.grammar.grammar``.

Like the agent, this module catches only the errors that the decoders are meant to raise on bad
input. Any other exception fails the test, because it would crash the agent.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from agent.addresses import Family
from agent.proxy.cluster.api_errors import MalformedResponseError, StatusError
from agent.proxy.cluster.manifest_parser import ManifestError, parse_manifest
from agent.proxy.cluster.manifest_source import merge
from agent.proxy.cluster.objects import Kind, Object
from agent.proxy.cluster.source import Event, ListReplaced, ObjectRejected
from agent.proxy.cluster.watch_decoder import read_line, read_list
from agent.proxy.iptables.rules.ruleset import Layout
from agent.proxy.sync.events import SyncFailed
from tests.extended.proxy.grammar.grammar import check
from tests.support import objects
from tests.support.decoded import NODE
from tests.support.fakes.controller_harness import ControllerHarness

API_VERSIONS = {Kind.SERVICE: "v1", Kind.SLICE: "discovery.k8s.io/v1", Kind.NODE: "v1"}
#: Agent configurations that each produce different forms of rules.
SETTINGS: tuple[dict[str, Any], ...] = (
    {},
    {"detect_mode": "NodeCIDR", "node_port_addresses": ("primary",)},
    {"detect_mode": "BridgeInterface", "bridge": "cni0", "localhost_node_ports": False},
    {"detect_mode": "InterfaceNamePrefix", "prefix": "cali", "masquerade_all": True},
    {
        "detect_mode": "ClusterCIDR",
        "cluster_cidrs": ("10.64.0.0/16", "fd00:64::/48"),
        "node_port_addresses": ("192.0.2.0/24", "127.0.0.0/8", "2001:db8::/32"),
    },
)


class Pipeline:
    """Feeds raw API data to the agent's controller, and validates the rules after each input."""

    def __init__(self, number: int = 0, layout: Layout = "flat") -> None:
        """Start with one valid Service, named ``good``.

        ``number`` selects an entry of ``SETTINGS``, wrapping around if it is too large.
        """
        self.world = ControllerHarness(layout, **SETTINGS[number % len(SETTINGS)])
        self._checked = dict.fromkeys(Family, 0)
        self._load_baseline()
        self._baseline_rules = self._kernel_rules()

    def _load_baseline(self) -> None:
        """Replace all objects with the Service ``good``, its EndpointSlice and the local Node."""
        good = [
            objects.service("good", "10.96.0.1"),
            objects.endpoint_slice("good", "10.0.0.1", name="good"),
        ]
        for one, kind in zip(good, (Kind.SERVICE, Kind.SLICE), strict=True):
            self.objects(kind, page(kind, [one]))
        self.objects(Kind.NODE, page(Kind.NODE, [objects.named_node(NODE)]))

    def _kernel_rules(self) -> list[dict[str, list[str]]]:
        """Return the rules in the fake kernel, by chain, for each IP family and table."""
        return [
            kernel.texts(table) | {"KUBE-PROXY-CANARY": []}  # its rule changes with every write
            for kernel in self.world.kernels.values()
            for table in ("nat", "filter", "mangle")
        ]

    def reset(self) -> None:
        """Restore the initial objects, and assert that no rules of other objects are left behind.

        Also clears the recorded events and iptables-restore input.
        """
        self._load_baseline()
        assert self._kernel_rules() == self._baseline_rules
        self.world.notes.events.clear()
        self.start_over()

    def objects(self, kind: Kind, body: bytes) -> bool:
        """Feed in the body of a list response. Return False if it isn't a well-formed list."""
        try:
            found = read_list(kind, [body])
        except MalformedResponseError:
            return False
        self._sync_and_check([ListReplaced(kind, tuple(found.objects), tuple(found.rejected))])
        return True

    def line(self, kind: Kind, raw: bytes) -> bool:
        """Feed in one line of a watch stream. Return False if it is malformed or an API error."""
        try:
            found = read_line(kind, raw)
        except MalformedResponseError, StatusError:
            return False
        self._sync_and_check([] if found.event is None else [found.event])
        return True

    def file(self, data: bytes) -> None:
        """Replace all objects with those in a manifest file, unless the file can't be parsed."""
        try:
            found = merge(parse_manifest("objects.yaml", data))
        except ManifestError:
            return
        by_kind: dict[Kind, tuple[Object, ...]] = {
            Kind.SERVICE: found.services,
            Kind.SLICE: found.slices,
            Kind.NODE: found.nodes,
        }
        self._sync_and_check(
            ListReplaced(kind, some, tuple(one for one in found.rejected if one.kind is kind))
            for kind, some in by_kind.items()
        )

    def _sync_and_check(self, events: Iterable[Event]) -> None:
        self.world.now += 10  # advance the clock so that rate limiting doesn't delay the sync
        self.world.handle(*events)
        self.check()

    def start_over(self) -> None:
        """Discard the recorded iptables-restore input, but keep the rules in the fake kernel."""
        for kernel in self.world.kernels.values():
            kernel.inputs.clear()
        self._checked = dict.fromkeys(Family, 0)

    def check(self) -> None:
        """Check the iptables-restore input that the agent has written since the previous call.

        It must match the grammar, and the fake kernel must have accepted it.
        """
        for family, kernel in self.world.kernels.items():
            for text in kernel.inputs[self._checked[family] :]:
                if not text.startswith("*nat\n:KUBE-PROXY-PROBE "):  # the fixed sample Service
                    check(text, 4 if family is Family.V4 else 6)
            self._checked[family] = len(kernel.inputs)
        assert self.world.notes.of(SyncFailed) == []
        for synced in self.world.families.values():
            assert synced.syncer.quarantine.entries == {}

    def named(self) -> list[tuple[str, str]]:
        """Return ``(object key, reason)`` for each rejected object or problem reported so far."""
        rejected = [
            item
            for (item,) in self.world.notes.of(ObjectRejected)
            if isinstance(item, ObjectRejected)
        ]
        problems = [problem for _, problem in self.world.notes.problems()]
        return [(str(one.key), one.reason) for one in rejected] + [
            (str(one.key), one.text) for one in problems
        ]


def page(kind: Kind, items: Iterable[Any]) -> bytes:
    """Return the body of an API server's list response containing ``items``."""
    metadata = {"resourceVersion": "7"}
    return encode({"kind": f"{kind.value}List", "metadata": metadata, "items": list(items)})


def event(type_: str, obj: Any) -> bytes:
    """Return one line of a watch stream, for an event type such as ``ADDED``."""
    return encode({"type": type_, "object": obj})


def encode(value: Any) -> bytes:
    """Encode a value as JSON, embedding any ``msgspec.Raw`` fragments verbatim."""
    return msgspec.json.encode(value)
