"""Generate dumps (``iptables-save`` output) for a sample cluster, and corrupt them for tests."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from agent.modes.iptables.rules.base_chains import CANARY_TABLES, JUMPS, KUBELET_JUMPS
from agent.modes.iptables.rules.ruleset import Layout, RuleSet
from agent.modes.iptables.sync.planner import render
from agent.state.algorithms import AlgorithmPolicy
from agent.state.model import COUNTER_INVALID, COUNTER_LOCALHOST, Algorithm, Family
from agent.state.node import KernelFacts, NodeInfo, NodeSettings, node_config
from agent.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.kernel_transaction import BUILT_IN

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

TABLES = ("mangle", "nat", "filter")
#: The endpoint IPs of the sample Services, sorted as strings.
IPS = ("10.64.0.1", "10.64.0.2", "10.64.1.3")


def sample_store(
    *left_out: str, endpoints: Sequence[str] = IPS, algorithm: Algorithm = Algorithm.RANDOM
) -> Store:
    """Build the agent's view of a cluster with five sample Services in the namespace ``shop``.

    They are ``web`` (NodePort), ``api`` (LoadBalancer with ``externalTrafficPolicy: Local``),
    ``sticky`` (session affinity), ``empty`` (no endpoints) and ``dns`` (UDP).

    Args:
        left_out: The names of Services to omit.
        endpoints: The endpoint IPs of ``web``.
        algorithm: The load-balancing algorithm for all Services.
    """
    store = Store(NODE, algorithms=AlgorithmPolicy(algorithm))
    local = [endpoint(ip, node=NODE if ip.startswith("10.64.0.") else "node-b") for ip in IPS]
    http = {"name": "http", "port": 80}
    services = [
        service("web", "10.96.0.1", type="NodePort", ports=[{**http, "nodePort": 30080}]),
        service(
            "api",
            "10.96.0.2",
            type="LoadBalancer",
            ports=[{**http, "nodePort": 30081}],
            ingress=["198.51.100.2"],
            externalTrafficPolicy="Local",
            healthCheckNodePort=32000,
            loadBalancerSourceRanges=["192.0.2.0/24"],
            externalIPs=["203.0.113.2"],
        ),
        service("sticky", "10.96.0.3", ports=[http], sessionAffinity="ClientIP"),
        service("empty", "10.96.0.4", ports=[http]),
        service("dns", "10.96.0.5", ports=[{"name": "dns", "port": 53, "protocol": "UDP"}]),
    ]
    store.replace_services([obj for obj in services if obj.metadata.name not in left_out])
    store.replace_slices(
        [
            endpoint_slice(*endpoints),
            endpoint_slice(*local, service="api"),
            endpoint_slice(*IPS, service="sticky"),
            endpoint_slice(
                *IPS[:2],
                service="dns",
                ports=[{"name": "dns", "port": 5353, "protocol": "UDP"}],
            ),
        ]
    )
    return store


def rules_for(store: Store, *, layout: Layout = "flat", mode: str = "ClusterCIDR") -> RuleSet:
    """Generate the IPv4 iptables rules for a store. ``mode`` is the ``--detect-local-mode``."""
    settings = NodeSettings(
        NODE, ips=("192.0.2.10",), detect_mode=mode, cluster_cidrs=("10.64.0.0/16",), bridge="cbr0"
    )
    facts = KernelFacts(addresses=("192.0.2.10/24",))
    rules = RuleSet(node_config(Family.V4, settings, NodeInfo(), facts), layout)
    rules.update(store.snapshot(0).records, store)
    return rules


def saved(rules: RuleSet) -> str:
    """Load ``rules`` into a fake kernel, and return its ``iptables-save`` output."""
    kernel = FakeKernel(rules.node.family)
    kernel.counters |= {COUNTER_INVALID, COUNTER_LOCALHOST}
    kernel.restore(render(rules))
    return "".join(kernel.save(table) for table in TABLES)


def as_dump(expected: Mapping[str, Mapping[str, Iterable[str]]]) -> str:
    """Format ``{table: {chain: rules}}`` as a dump, keeping the text of each rule verbatim.

    To make the dump look like a real node's, this adds the built-in chains, their jumps to KUBE-*
    chains, and the empty KUBE-PROXY-CANARY chains.
    """
    lines: list[str] = []
    jumps = JUMPS + (KUBELET_JUMPS if "KUBE-FIREWALL" in expected.get("filter", {}) else ())
    for table in TABLES:
        chains = expected.get(table, {})
        lines += [f"*{table}", *(f":{chain} ACCEPT [0:0]" for chain in BUILT_IN[table])]
        if table in CANARY_TABLES:
            lines.append(":KUBE-PROXY-CANARY - [0:0]")
        lines += [f":{chain} - [0:0]" for chain in chains]
        for jump in reversed(jumps):
            if jump.table == table:
                lines.append(f"-A {jump.source} {jump.rule.text()}")
        lines += [f"-A {chain} {rule}" for chain, rules in chains.items() for rule in rules]
        lines.append("COMMIT")
    return "\n".join([*lines, ""])


class DumpEditor:
    """Edits a dump line by line to simulate broken rules. ``str(editor)`` returns the result.

    Lines are selected by regular expression. Except for ``drop_all``, each method acts on the first
    matching line. ``after`` is an optional second pattern: lines up to and including its first
    match are skipped. A pattern that matches nothing raises AssertionError.
    """

    def __init__(self, text: str) -> None:
        self.lines = text.splitlines()

    def __str__(self) -> str:
        return "\n".join([*self.lines, ""])

    def find(self, pattern: str, after: str = "") -> int:
        """Return the zero-based index of the first matching line."""
        start = self.find(after) + 1 if after else 0
        for number in range(start, len(self.lines)):
            if re.search(pattern, self.lines[number]):
                return number
        raise AssertionError(f"no line matches {pattern!r}")

    def drop(self, pattern: str, after: str = "") -> str:
        """Remove and return the first matching line."""
        return self.lines.pop(self.find(pattern, after))

    def drop_all(self, pattern: str) -> None:
        self.find(pattern)
        self.lines = [line for line in self.lines if not re.search(pattern, line)]

    def replace(self, pattern: str, new: str, after: str = "", within: str = "") -> None:
        """Replace the first match of ``pattern`` with ``new``.

        If the pattern ``within`` is given, it selects the line to edit.
        """
        number = self.find(within or pattern, after)
        changed = re.sub(pattern, new, self.lines[number], count=1)
        assert changed != self.lines[number]
        self.lines[number] = changed

    def insert(self, line: str, before: str) -> None:
        """Insert ``line`` above the first line that matches ``before``."""
        self.lines.insert(self.find(before), line)

    def append(self, line: str, below: str) -> None:
        """Insert ``line`` below the first line that matches ``below``."""
        self.lines.insert(self.find(below) + 1, line)
