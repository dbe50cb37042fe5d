"""Test that onenth writes the same iptables rules as a real, running kube-proxy.

Each proxy runs in its own network namespace, with the same configuration file. Both go through the
same sequence of *states* (sets of Services and EndpointSlices) without restarting, which also
exercises partial syncs. After each state, their iptables-save output is compared as text. Some
states come from ``tests/parity/recorded``, and the rest are random dual-stack Services.
"""

import contextlib
import json
import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.proxy.cluster.objects import LABEL_HEADLESS, LABEL_SERVICE_NAME, LABEL_ZONE
from tests.extended.kernel.migration import random_state
from tests.support import objects
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import HOST_IPS, Host, RunningAgent, Tables
from tests.support.netns.small_cluster import Marker
from tests.support.parity_cases import Case, diff, golden_file, load_cases
from tests.support.sampling import ALL_CASES

State = list[objects.Object]

#: Each value is ``(iptables backend, overrides for the KubeProxyConfiguration file)``.
CONFIGURATIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "defaults": ("nft", {}),
    "no cluster CIDR": ("legacy", {"clusterCIDR": "", "iptables": {"masqueradeBit": 7}}),
    "node CIDR": ("nft", {"detectLocalMode": "NodeCIDR", "nodePortAddresses": ["primary"]}),
    "bridge": (
        "legacy",
        {
            "detectLocalMode": "BridgeInterface",
            "detectLocal": {"bridgeInterface": "cbr0"},
            "nodePortAddresses": ["127.0.0.0/8", "192.0.2.0/24", "2001:db8::/64"],
            "conntrack": {"tcpBeLiberal": True},
        },
    ),
    "interface prefix": (
        "nft",
        {
            "detectLocalMode": "InterfaceNamePrefix",
            "detectLocal": {"interfaceNamePrefix": "cali"},
            "iptables": {"masqueradeAll": True, "localhostNodePorts": False},
        },
    ),
}
STATES_PER_CONFIGURATION = 50 if ALL_CASES else 20
#: The name of the local node in the recorded states.
RECORDED_NODE = "node-a"
NODE = objects.node(
    *HOST_IPS,
    labels={LABEL_ZONE: "zone-1"},
    podCIDR="10.64.0.0/24",
    podCIDRs=["10.64.0.0/24", "fd00:10:64::/64"],
)
#: States with more endpoints than this are skipped. In large clusters, kube-proxy delays deleting
#: unused chains, which would show up as differences.
MAX_ENDPOINTS = 300
#: With a Local traffic policy, traffic jumps to a KUBE-SVL-* chain, which picks a local endpoint.
#: For each policy, this gives the chain (or chain name prefix) that the traffic jumps from.
LOCAL_POLICIES = {"internalTrafficPolicy": "KUBE-SERVICES", "externalTrafficPolicy": "KUBE-EXT-"}


class Proxy:
    """A running proxy with an API server of its own."""

    def __init__(self, host: Host, process: RunningAgent) -> None:
        self._api = host.api
        self._process = process
        self._marker = Marker(host.api, process)
        self._keys: set[tuple[str, str, str]] = set()

    def put(self, state: State) -> None:
        """Replace the previous state's objects in the API server with those of ``state``."""
        keys = {(o["kind"], o["metadata"]["name"], o["metadata"]["namespace"]) for o in state}
        for key in sorted(self._keys - keys):
            self._api.delete(*key)
        self._api.put(*state)
        self._keys = keys

    def rules(self) -> dict[str, Tables]:
        """Wait until the state is in the kernel, and return the tables of each family."""
        self._marker.settle()
        return {family: self._process.tables(family) for family in objects.FAMILIES}


@contextlib.contextmanager
def both_proxies(
    make_namespace: Callable[[], Namespace], directory: Path, configuration: str
) -> Iterator[tuple[Proxy, Proxy]]:
    """Run kube-proxy and onenth with the same configuration file."""
    backend, settings = CONFIGURATIONS[configuration]
    with Host(make_namespace(), directory) as first, Host(make_namespace(), directory) as second:
        # kube-proxy can miss the zone that its Node starts with, because it registers the handler
        # of NodeTopologyConfig too late. It does notice a change.
        first.api.put(NODE | {"metadata": NODE["metadata"] | {"labels": {}}})
        second.api.put(NODE)
        kube_proxy = KubeProxy(
            first.namespace, directory, first.api, backend=backend, settings=settings
        )
        onenth = second.agent(
            "--config", str(kube_proxy.config), backend=backend, node="", allow_external_ips=False
        )
        with contextlib.closing(kube_proxy.launch()):
            onenth.start()
            kube_proxy.wait_ready()
            first.api.put(NODE)
            yield Proxy(first, kube_proxy), Proxy(second, onenth)


def is_comparable(case: Case) -> bool:
    """Return whether both proxies should write identical rules for a recorded state.

    The proxies are known to differ if a state has more than ``MAX_ENDPOINTS`` endpoints, duplicate
    endpoints, or a Service labeled ``service.kubernetes.io/headless``. onenth follows kube-proxy
    1.36, but these tests may run 1.34, which ignores a Service with that label even if it has a
    cluster IP. And if a ready address is listed on two nodes, it prefers its own node, whereas
    onenth uses the last entry. docs/differences.md lists the deliberate differences.
    """
    addresses = [
        (labels(endpoint_slice).get(LABEL_SERVICE_NAME), endpoint["addresses"][0])
        for endpoint_slice in case["endpointSlices"]
        for endpoint in endpoint_slice.get("endpoints") or ()
    ]
    has_duplicates = len(set(addresses)) < len(addresses)
    has_headless_label = any(LABEL_HEADLESS in labels(service) for service in case["services"])
    is_large = len(addresses) > MAX_ENDPOINTS
    return not (has_duplicates or has_headless_label or is_large)


def labels(obj: objects.Object) -> dict[str, str]:
    return obj["metadata"].get("labels") or {}


def recorded_states() -> Iterator[State]:
    """Yield the comparable recorded states, with ``RECORDED_NODE`` renamed to the test's node."""
    for case in filter(is_comparable, load_cases(golden_file())):
        text = json.dumps([*case["services"], *case["endpointSlices"]])
        yield json.loads(text.replace(f'"{RECORDED_NODE}"', f'"{objects.NODE}"'))


def states(part: int, count: int) -> list[State]:
    """Return ``count`` states, of which 30% are random and the rest recorded.

    ``part`` is an index into ``CONFIGURATIONS``, so that each configuration gets different states.
    """
    rng = random.Random(part)  # noqa: S311  reproducible test data
    pods = [(f"10.64.0.{number}", f"fd00:10:64::{number}") for number in range(11, 14)]
    drawn = [random_state.services(rng, pods) for _ in range(count * 3 // 10)]
    recorded = list(recorded_states())[part :: len(CONFIGURATIONS)]
    selected = [*drawn, *recorded][:count]
    assert len(selected) == count
    return selected


def without_unused_firewall(tables: Tables) -> Tables:
    """Remove KUBE-FIREWALL and its jumps if it is empty, since onenth omits the empty chain.

    See docs/differences.md.
    """
    if tables["filter"]["KUBE-FIREWALL"]:
        return tables
    chains = {
        chain: [rule for rule in rules if rule != "-j KUBE-FIREWALL"]
        for chain, rules in tables["filter"].items()
        if chain != "KUBE-FIREWALL"
    }
    return tables | {"filter": chains}


def with_firewall_jump_last(tables: Tables) -> Tables:
    """Move the jumps to KUBE-FIREWALL to where they are if the kubelet has added them first.

    onenth adds them before its first sync, and kube-proxy during it.
    """
    for chain in ("INPUT", "OUTPUT"):
        tables["filter"][chain].sort(key=lambda rule: rule == "-j KUBE-FIREWALL")
    return tables


def policies_with_local_endpoints(tables: Tables) -> set[str]:
    """Return the ``LOCAL_POLICIES`` for which some rule sends traffic to a local endpoint."""
    nat = tables["nat"]
    return {
        policy
        for policy, prefix in LOCAL_POLICIES.items()
        for chain, rules in nat.items()
        if chain.startswith(prefix)
        for target in re.findall(r"-j (KUBE-SVL-\w+)", "\n".join(rules))
        if "-j KUBE-SEP-" in nat[target][-1]
    }


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize(
    "configuration",
    # tests/parity has recorded rules for the last two.
    [
        pytest.param(name, marks=[] if number < 3 else [pytest.mark.nightly])
        for number, name in enumerate(CONFIGURATIONS)
    ],
)
def test_onenth_writes_the_same_rules_as_a_running_kube_proxy(
    make_namespace: Callable[[], Namespace], tmp_path: Path, configuration: str
) -> None:
    """The rules match after every state.

    To guard against weak test data, the test also checks that Local internal and external traffic
    policies each occurred in both IP families.
    """
    part = list(CONFIGURATIONS).index(configuration)
    covered: dict[str, set[str]] = {family: set() for family in objects.FAMILIES}
    with both_proxies(make_namespace, tmp_path, configuration) as (kube_proxy, onenth):
        for number, state in enumerate(states(part, STATES_PER_CONFIGURATION)):
            kube_proxy.put(state)
            onenth.put(state)
            expected, actual = kube_proxy.rules(), onenth.rules()
            for family in objects.FAMILIES:
                difference = diff(
                    with_firewall_jump_last(without_unused_firewall(expected[family])),
                    with_firewall_jump_last(actual[family]),
                )
                assert not difference, f"state {number}, {family}:\n{difference}"
                covered[family] |= policies_with_local_endpoints(expected[family])

    assert covered == {family: set(LOCAL_POLICIES) for family in objects.FAMILIES}
