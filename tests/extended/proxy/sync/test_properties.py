"""Property-based tests of the iptables syncer against a fake kernel.

Hypothesis generates *histories*: sequences of cluster changes and syncs, some of which fail. A sync
can take several commits, and traffic keeps flowing in between. After each commit, ``CheckedNode``
therefore traces packets for every Service address through the rules. Each packet's *outcome* (such
as DNAT to an endpoint, or a drop) must be the one from either before or after the sync, apart from
the exceptions described in ``check_packets``.
"""

import contextlib
import dataclasses
import math
from collections.abc import Iterator
from fractions import Fraction
from typing import Any
from unittest import mock

from hypothesis import example, given, settings
from hypothesis import strategies as st

from agent.addresses import Family
from agent.errors import RestoreError, RestoreErrorKind
from agent.proxy.cluster.objects import EndpointSlice, Service
from agent.proxy.iptables.rules import chain_names, dispatch, ruleset
from agent.proxy.iptables.rules.base_chains import KUBELET_JUMPS, NODE_PORTS_COMMENT, guard_chains
from agent.proxy.iptables.rules.ruleset import Layout, RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.model import DetectLocal, NodeConfig
from agent.proxy.state.store import Store
from tests.support.clock import Clock
from tests.support.decoded import NODE, endpoint, endpoint_slice, key, service
from tests.support.fakes.kernel import FakeKernel, without_stamp
from tests.support.fakes.kernel_transaction import RejectedInputError
from tests.support.fakes.walk import DROPPED, REFUSED, UNTRANSLATED, Packet, outcome_probabilities

NODE_CONFIG = NodeConfig(
    Family.V4, NODE, ip="192.0.2.2", detect_local=DetectLocal.CIDR, detect_value="10.64.0.0/16"
)
#: The configurations that a "set_node" change can switch to.
NODE_CONFIGS = [
    NODE_CONFIG,
    NodeConfig(Family.V4, NODE, ip="192.0.2.2", masquerade_all=True, node_port_ips=("192.0.2.2",)),
    NodeConfig(Family.V4, NODE, ip="198.51.100.2", node_port_ips=(), drop_invalid=False),
    NodeConfig(Family.V4, NODE, localhost_node_ports=True, masquerade_bit=15),
]
FOREIGN = (
    ":FOREIGN - [0:0]",
    "-A FOREIGN -p tcp -j RETURN",
    "-A OUTPUT -j FOREIGN",
    "-A OUTPUT -d 203.0.113.200 -j ACCEPT",
)
NAMES = ("a", "b", "c")
#: Chains in which the order of different Services' rules doesn't matter.
UNORDERED = {"KUBE-SERVICES", "KUBE-EXTERNAL-SERVICES", "KUBE-NODEPORTS", "KUBE-PROXY-FIREWALL"}
#: Service specs by kind. {n} becomes the Service's number (1-3), to keep IPs and ports unique.
SPECS: dict[str, dict[str, Any]] = {
    "plain": {},
    "headless": {"ip": "None"},
    "two ports": {"ports": [{"name": "http", "port": 80}, {"name": "alt", "port": 81}]},
    "renamed": {"ports": [{"name": "web", "port": 80}]},
    "moved": {"ports": [{"name": "http", "port": 8000}]},
    "affinity": {"sessionAffinity": "ClientIP"},
    "shorter affinity": {
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}},
    },
    "internal": {"internalTrafficPolicy": "Local"},
    "node port": {
        "type": "NodePort",
        "ports": [{"name": "http", "port": 80, "nodePort": "3000{n}"}],
    },
    "local node port": {
        "type": "NodePort",
        "ports": [{"name": "http", "port": 80, "nodePort": "3000{n}"}],
        "externalTrafficPolicy": "Local",
    },
    "external": {"externalIPs": ["198.51.100.{n}"]},
    "balanced": {"type": "LoadBalancer", "ingress": ["203.0.113.{n}"]},
    "restricted": {
        "type": "LoadBalancer",
        "ingress": ["203.0.113.{n}"],
        "loadBalancerSourceRanges": ["198.51.100.0/24"],
        "externalTrafficPolicy": "Local",
        "healthCheckNodePort": "3100{n}",
    },
}


def fill_placeholders(value: Any, number: int) -> Any:
    """Replace ``{n}`` with ``number`` throughout a spec, converting all-digit results to ints."""
    if isinstance(value, dict):
        return {name: fill_placeholders(item, number) for name, item in value.items()}
    if isinstance(value, list):
        return [fill_placeholders(item, number) for item in value]
    if isinstance(value, str) and "{n}" in value:
        text = value.format(n=number)
        return int(text) if text.isdecimal() else text
    return value


def make_service(name: str, kind: str) -> Service:
    number = NAMES.index(name) + 1
    return service(name, **{"ip": f"10.96.0.{number}"} | fill_placeholders(SPECS[kind], number))


def make_slice(name: str, owner: str, endpoints: list[tuple[int, str, bool]]) -> EndpointSlice:
    """Build a slice for the Service ``owner`` from ``(last IP octet, state, is local)`` tuples."""
    ports = [{"name": name, "port": 8080} for name in ("http", "alt", "web")]
    entries = []
    for last, state, local in endpoints:
        conditions = {"ready": False, "terminating": True} if state == "draining" else {}
        entries.append(
            endpoint(
                f"10.64.0.{last}",
                node=NODE if local else "node-b",
                **({"ready": False} if state == "not ready" else conditions),
            )
        )
    return endpoint_slice(*entries, name=name, service=owner, ports=ports)


def packets() -> Iterator[tuple[str, Packet]]:
    """Yield ``(Service name, packet)`` for every destination that ``SPECS`` can give a Service.

    The packets come from an external client, a pod and the node. Load balancer IPs also get one
    from within the allowed source range.
    """
    for number, name in enumerate(NAMES, 1):
        targets = [
            (f"10.96.0.{number}", 80),
            (f"10.96.0.{number}", 81),
            (f"10.96.0.{number}", 8000),
            ("192.0.2.2", 30000 + number),
            (f"198.51.100.{number}", 80),
            (f"203.0.113.{number}", 80),
        ]
        for ip, port in targets:
            yield name, Packet(ip, port, source="192.0.2.99")
            yield name, Packet(ip, port, source="10.64.0.1", interface="cali1")
            yield name, Packet(ip, port, source="192.0.2.2", interface="")
        yield name, Packet(f"203.0.113.{number}", 80, source="198.51.100.77")


PACKETS = list(packets())
Outcomes = list["dict[str, Fraction]"]


def packet_outcomes(kernel: FakeKernel) -> Outcomes:
    """Return the probability of each possible outcome, for each packet in ``PACKETS``."""
    return [outcome_probabilities(kernel, packet) for _, packet in PACKETS]


def is_dnated(outcome: dict[str, Fraction]) -> bool:
    return all(end.startswith("to ") for end in outcome)


def kernel_with_foreign_rules(batch: float) -> FakeKernel:
    """Return a fake kernel whose nat and filter tables already have another program's rules."""
    kernel = FakeKernel(batch_characters=batch)
    for table in ("nat", "filter"):
        kernel.tamper(table, *FOREIGN)
    return kernel


@dataclasses.dataclass(frozen=True)
class Setup:
    """The syncer configuration for one generated example.

    Attributes:
        batch: The batch size in characters, or infinity to write everything at once.
        layout: Whether chains such as KUBE-SERVICES are flat lists or search trees.
        large: The number of endpoints above which per-endpoint rule comments are omitted.
    """

    batch: float
    layout: Layout
    large: int

    @contextlib.contextmanager
    def limits(self) -> Iterator[None]:
        """Lower the size thresholds, so that three Services can trigger large-cluster behavior."""
        with (
            mock.patch.multiple(
                ruleset, LARGE_CLUSTER_ENDPOINTS=self.large, TREE_ABOVE=2, FLAT_BELOW=1
            ),
            mock.patch.multiple(dispatch, MAX_CHAIN_RULES=2, MAX_INLINE_RULES=1),
        ):
            yield


@dataclasses.dataclass
class CheckedNode:
    """A store of cluster objects, a syncer, and a fake kernel that is checked after each commit."""

    setup: Setup
    node: NodeConfig = NODE_CONFIG
    store: Store = dataclasses.field(default_factory=lambda: Store(NODE))
    clock: Clock = dataclasses.field(default_factory=Clock)

    def __post_init__(self) -> None:
        self.kernel = kernel_with_foreign_rules(self.setup.batch)
        self.kernel.on_commit = self.check
        self.syncer = self.agent(self.kernel, self.setup.layout)
        self.failed = False
        self.has_new_config = True
        self.before: Outcomes = packet_outcomes(self.kernel)
        self.after: Outcomes = []

    def agent(self, kernel: FakeKernel, layout: Layout) -> IptablesSyncer:
        rules = RuleSet(self.node, layout)
        return IptablesSyncer(rules, kernel, self.clock)

    def fresh(self) -> FakeKernel:
        """Return a new kernel after one full sync of the current state."""
        kernel = kernel_with_foreign_rules(self.setup.batch)
        # Reuse the existing syncer's layout. With "auto", the choice between flat and tree depends
        # on the previous layout, so a new syncer could choose differently for the same Services.
        layout: Layout = "tree" if self.syncer.rules.dispatch.is_tree else "flat"
        self.agent(kernel, layout).sync(self.store)
        return kernel

    def change(self, operation: str, what: Any) -> None:
        """Apply one operation generated by ``CHANGES``, without syncing."""
        if operation == "put_service":
            self.store.put_service(make_service(*what))
        elif operation == "put_slice":
            self.store.put_slice(make_slice(*what))
        elif operation == "relist":
            services, slices = what
            self.store.replace_services([make_service(*item) for item in services])
            self.store.replace_slices([make_slice(*item) for item in slices])
        elif operation == "set_node":
            self.node = NODE_CONFIGS[what]
            self.syncer.set_node(self.store, self.node)
            self.has_new_config = True
        elif operation == "restart":
            self.syncer = self.agent(self.kernel, self.setup.layout)
        else:
            getattr(self.store, operation)(key(what))

    def sync(self, fault: str, *, full: bool) -> bool:
        """Sync with one of the ``FAULTS`` injected, and return whether the sync succeeded.

        Any error other than the injected one is raised.
        """
        self.before, self.after = packet_outcomes(self.kernel), packet_outcomes(self.fresh())
        self.clock.now += 7
        if fault.startswith("behind "):
            last = len(self.kernel.inputs) + int(fault[7:])
            self.kernel.fail_if(lambda _: len(self.kernel.inputs) > last, RestoreErrorKind.BROKEN)
        elif fault:
            self.kernel.fail_next(1, RestoreErrorKind(fault))
        if full:
            self.syncer.distrust_rules()
        try:
            self.syncer.sync(self.store)
        except RestoreError as error:
            if "injected" not in str(error):
                raise
            self.failed = True
            return False
        finally:
            self.kernel.heal()
        assert packet_outcomes(self.kernel) == self.after
        self.failed = False
        self.has_new_config = False
        return True

    def check(self, table: str) -> None:
        """Assert that a commit left other programs' rules intact and misroutes no packets."""
        assert (
            self.kernel.texts(table)["OUTPUT"][-2:]
            == [
                "-j FOREIGN",
                "-d 203.0.113.200/32 -j ACCEPT",
            ]
            or table == "mangle"
        )
        assert self.kernel.texts(table).get("FOREIGN") == (
            ["-p tcp -j RETURN"] if table != "mangle" else None
        )
        if self.after:
            self.check_packets()

    def check_packets(self) -> None:
        now = packet_outcomes(self.kernel)
        for (name, packet), old, new, outcome in zip(
            PACKETS, self.before, self.after, now, strict=True
        ):
            if outcome in (old, new):
                continue
            # Exception 1: the sync that follows a failed sync may briefly block a packet, by adding
            # a REJECT or DROP rule early or removing it late. However, it must never block a packet
            # that reaches an endpoint both before and after the sync.
            refused = set(outcome) <= {REFUSED, DROPPED}
            if self.failed and refused and not (is_dnated(old) and is_dnated(new)):
                continue
            # Exception 2: nat and filter change one after the other. A packet that the sync leaves
            # without an endpoint may pass in between, and is stopped when it is retransmitted.
            has_no_endpoint = set(outcome) <= {UNTRANSLATED, REFUSED, DROPPED}
            if has_no_endpoint and not is_dnated(new):
                continue
            # Exception 3: a new configuration may need new jumps, and then filter is written first,
            # as kube-proxy always does. A packet may meet its rules before it gets an endpoint.
            if self.has_new_config and has_no_endpoint and not is_dnated(old):
                continue
            # Exception 4: a new node port may briefly be open on an IP that the same sync removes
            # from the node port addresses.
            is_node_port = packet.destination == NODE_CONFIG.ip
            if self.has_new_config and is_node_port and not is_dnated(old) and not is_dnated(new):
                continue
            # Exception 5: a Service's old address may briefly reach its new endpoints, because a
            # batched sync rewrites the Service's chains before the rules that jump to them. So
            # accept the old or new DNAT outcome of any packet to this Service. A half-written set
            # of endpoints matches none of those outcomes, and still fails the test.
            service_outcomes = [
                candidate
                for outcomes in (self.before, self.after)
                for (owner, _), candidate in zip(PACKETS, outcomes, strict=True)
                if owner == name
            ]
            assert self.setup.batch < math.inf, (packet, old, outcome, new)
            assert outcome in service_outcomes, (packet, old, outcome, new)
            assert is_dnated(outcome), (packet, old, outcome, new)


SERVICES = st.tuples(st.sampled_from(NAMES), st.sampled_from(sorted(SPECS)))
SLICES = st.tuples(
    st.sampled_from(["s", "t", "u"]),
    st.sampled_from(NAMES),
    st.lists(
        st.tuples(
            st.integers(1, 4), st.sampled_from(["ready", "draining", "not ready"]), st.booleans()
        ),
        max_size=3,
        unique_by=lambda end: end[0],
    ),
)
CHANGES = st.one_of(
    st.tuples(st.just("put_service"), SERVICES),
    st.tuples(st.just("put_slice"), SLICES),
    st.tuples(st.just("delete_service"), st.sampled_from(NAMES)),
    st.tuples(st.just("delete_slice"), st.sampled_from(["s", "t", "u"])),
    st.tuples(st.just("set_node"), st.sampled_from(range(len(NODE_CONFIGS)))),
    st.tuples(st.just("restart"), st.none()),
    st.tuples(
        st.just("relist"), st.tuples(st.lists(SERVICES, max_size=3), st.lists(SLICES, max_size=3))
    ),
)
#: How the next iptables-restore fails: not at all (""), with a ``RestoreErrorKind``, or by being
#: interrupted after N commits ("behind N").
FAULTS = st.sampled_from(
    ["", "", "", "busy", "locked", "broken", "behind 0", "behind 1", "behind 2", "behind 3"]
)
#: Each round is (changes to apply, fault to inject, whether to request a full sync).
ROUNDS = st.lists(
    st.tuples(st.lists(CHANGES, min_size=1, max_size=4), FAULTS, st.booleans()), max_size=6
)


def comparable_rules(kernel: FakeKernel) -> dict[str, dict[str, list[str]]]:
    """Return ``{table: {chain: rules}}``, without the parts that may depend on the history.

    Rules are sorted in the ``UNORDERED`` chains. The localnet guard's chains and the jumps to them
    are left out, because onenth never removes them.
    """
    kept = {jump.rule for jump in KUBELET_JUMPS}
    return {
        table: {
            chain: sorted(rules) if chain in UNORDERED else [r for r in rules if r not in kept]
            for chain, rules in without_stamp(kernel.texts(table)).items()
            if chain not in guard_chains()
        }
        for table in ("nat", "filter", "mangle")
    }


SETUPS = st.builds(
    Setup,
    batch=st.sampled_from([math.inf, 1, 1000, 10_000]),
    layout=st.sampled_from(["flat", "tree", "auto"]),
    large=st.sampled_from([3, 1000]),
)


#: A first sync that has both a DROP rule and a DNAT rule for one load balancer IP.
RESTRICTED = [("put_service", ("a", "restricted")), ("put_slice", ("s", "a", [(1, "ready", True)]))]


@settings(max_examples=60)
@given(SETUPS, ROUNDS)
@example(Setup(math.inf, "flat", 3), [(RESTRICTED, "", False)])
def test_any_history_gives_the_same_rules_as_one_full_sync(
    setup: Setup, rounds: list[tuple[list[tuple[str, Any]], str, bool]]
) -> None:
    """Besides the final rules, this checks packet outcomes after each commit of every sync."""
    with setup.limits():
        node = CheckedNode(setup)
        for changes, fault, full in rounds:
            for operation, what in changes:
                node.change(operation, what)
            if not node.sync(fault, full=full):
                assert node.syncer.needs_full
        node.clock.now += 1000  # let any retry backoff expire

        assert node.sync("", full=False)
        assert comparable_rules(node.kernel) == comparable_rules(node.fresh())
        last = [NODE_PORTS_COMMENT in text for text in node.kernel.texts("nat")["KUBE-SERVICES"]]
        assert last == sorted(last)


@settings(max_examples=40)
@given(
    SETUPS,
    st.lists(st.lists(CHANGES, min_size=1, max_size=4), min_size=1, max_size=4),
    st.sampled_from(NAMES),
    st.sampled_from(["", "-s 10", "-j REJECT", "-m recent", "cluster IP"]),
)
def test_any_rejected_rule_affects_only_its_service(
    setup: Setup, rounds: list[list[tuple[str, Any]]], bad: str, what: str
) -> None:
    """When the kernel rejects a rule of the Service ``bad``, the sync succeeds.

    No other Service may be quarantined (left without rules) or have its traffic affected.
    """
    with setup.limits():
        node = CheckedNode(setup)
        node.kernel.on_commit = lambda _table: None
        node.kernel.refuse(f"shop/{bad}:.*{what}")
        for changes in rounds:
            for operation, argument in changes:
                node.change(operation, argument)
            node.syncer.sync(node.store)
            expected = packet_outcomes(node.fresh())
            for (name, packet), outcome, new in zip(
                PACKETS, packet_outcomes(node.kernel), expected, strict=True
            ):
                assert outcome == new or name == bad, (packet, outcome, new)
            assert node.syncer.quarantine.entries.keys() <= {key(bad)}


TAMPERING = st.tuples(
    st.sampled_from(["-F", "-D", "-A", "-I", "-E"]), st.integers(0, 999), st.integers(0, 9)
)


@settings(max_examples=60)
@given(SETUPS, st.lists(CHANGES, max_size=8), st.lists(TAMPERING, min_size=1, max_size=3))
def test_audit_detects_any_drift_and_the_next_sync_repairs_it(
    setup: Setup, changes: list[tuple[str, Any]], tampering: list[tuple[str, int, int]]
) -> None:
    """Another program deletes, appends or inserts rules, or flushes or renames chains.

    The audit, which compares the kernel's rules with those last applied, must report a difference
    if and only if there is one.
    """
    with setup.limits():
        node = CheckedNode(setup)
        for operation, argument in changes:
            node.change(operation, argument)
        node.kernel.on_commit = lambda _table: None
        node.syncer.sync(node.store)
        assert not any(node.syncer.audit())
        before = comparable_rules(node.kernel)
        for verb, which, position in tampering:
            tamper(node.kernel, verb, which, position)
        different = comparable_rules(node.kernel) != before
        drift = [item for found in node.syncer.audit() for item in found]

        assert bool(drift) == different
        node.syncer.request_repair(drift)
        node.syncer.sync(node.store)
        if not any(verb == "-E" for verb, _, _ in tampering):  # a renamed chain is left behind
            assert comparable_rules(node.kernel) == before
        assert not any(node.syncer.audit())


def tamper(kernel: FakeKernel, verb: str, which: int, position: int) -> None:
    """Apply the iptables command ``verb`` to one KUBE-* chain in nat and one in filter.

    ``which`` selects the chain and ``position`` the rule to delete, both modulo the number
    available. Commands that the kernel rejects are ignored.
    """
    for table in ("nat", "filter"):
        chains = [chain for chain in sorted(kernel.rules(table)) if chain.startswith("KUBE-")]
        chains = [chain for chain in chains if chain not in {*UNORDERED, chain_names.CANARY}]
        if not chains:
            continue
        chain = chains[which % len(chains)]
        rules = len(kernel.rules(table)[chain])
        line = {
            "-F": f"-F {chain}",
            "-D": f"-D {chain} {position % rules + 1}" if rules else f"-F {chain}",
            "-A": f"-A {chain} -s 203.0.113.9 -j RETURN",
            "-I": f"-I {chain} -s 203.0.113.9 -j RETURN",
            "-E": f"-E {chain} OTHER-{which}-{position}",
        }[verb]
        with contextlib.suppress(RejectedInputError):
            kernel.tamper(table, line)
