"""Test that one audit finds any chain or map that was emptied or deleted, whatever it samples."""

import contextlib
import dataclasses
from unittest import mock

import pytest

from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.modes import configured_mode
from agent.proxy.config.click_options import default_config
from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, NFTABLES, iptables, nftables_objects
from tests.support.nftables.table_updates import NODE, TableUpdates
from tests.support.objects import endpoint, endpoint_slice, service


class RecordingRunner(SubprocessRunner):
    def __init__(self):
        super().__init__()
        self.inputs = []

    def run(self, argv, *, stdin="", timeout):
        self.inputs.append(stdin)
        return super().run(argv, stdin=stdin, timeout=timeout)


def objects():
    """Yield Services whose chains have more jumps to them than rules, and enough for branches."""
    spec = {
        "type": "NodePort",
        "ports": [{"port": 80, "nodePort": 30080}],
        "externalIPs": ["203.0.113.1", "203.0.113.2", "203.0.113.3"],
        "externalTrafficPolicy": "Local",
        "sessionAffinity": "ClientIP",
    }
    yield service("sticky", "10.96.1.1", **spec)
    yield endpoint_slice("sticky", endpoint("10.64.0.1", node="node-1"), "10.64.0.2")
    in_turn = service("in-turn", "10.96.1.2")
    in_turn["metadata"]["annotations"] = {"onenth.dev/algorithm": "round-robin"}
    yield in_turn
    yield endpoint_slice("in-turn", "10.64.0.3", "10.64.0.4")
    yield service("wide", "10.96.1.3", externalIPs=[f"198.51.100.{n}" for n in range(40)])
    yield endpoint_slice("wide", "10.64.0.5")


class Node:
    """A namespace with the rules of ``objects``, and a syncer whose audits sample nothing."""

    def __init__(self, namespace, backend, ruleset):
        config = dataclasses.replace(default_config(), dispatch="tree")
        config = config.with_mode(NFTABLES) if backend == NFTABLES else config.with_backend(backend)
        updates = TableUpdates()
        updates.put(*objects())
        self.namespace = namespace
        self.runner = RecordingRunner()
        self._store = updates.store
        mode = configured_mode(config, self.runner)
        self.syncer = namespace.call(
            mode.syncer, NODE, self.runner, contextlib.nullcontext, ruleset
        )
        namespace.call(self.syncer.sync, self._store)

    def audit(self):
        return self.namespace.call(lambda: [item for part in self.syncer.audit() for item in part])

    def sync_fully(self):
        self.syncer.distrust_rules()
        self.namespace.call(self.syncer.sync, self._store)

    def finds_and_repairs(self, name):
        drift = self.audit()
        self.syncer.request_repair(drift)
        self.namespace.call(self.syncer.sync, self._store)
        return name in {item.chain for item in drift} and not self.audit()


@pytest.fixture
def start(namespace):
    with (
        contextlib.closing(RulesetPoller()) as ruleset,
        mock.patch("agent.proxy.sync.drift.sample_size", return_value=0),
        mock.patch("agent.proxy.iptables.sync.audit.sample_size", return_value=0),
    ):
        yield lambda backend: Node(namespace, backend, ruleset)


@pytest.mark.parametrize("backend", BACKENDS)
def test_every_emptied_nat_chain_is_found_and_repaired(start, backend):
    node = start(backend)
    names = [name for table, name in node.syncer.rules.chains(node.syncer.rules.services)]
    missed = []
    for name in {name for name in names if len(name) > 22}:  # those with a hash
        restore(node.namespace, backend, "nat", f"-F {name}")
        if not node.finds_and_repairs(name):
            missed.append(name)

    assert any("-TREE-" in name for name in names)
    assert missed == []


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_deleted_mangle_canary_is_found_and_repaired(start, backend):
    node = start(backend)
    restore(node.namespace, backend, "mangle", "-X KUBE-PROXY-CANARY")

    assert node.finds_and_repairs("KUBE-PROXY-CANARY")


def test_intact_chains_are_not_read_after_another_programs_commit(start):
    """The use counts that the audit expects are exactly the kernel's."""
    node = start("nft")
    restore(node.namespace, "nft", "nat", "-A POSTROUTING -j RETURN")
    node.runner.inputs.clear()
    node.audit()

    assert "KUBE-SEP-" not in "".join(node.runner.inputs)


def test_every_emptied_nftables_chain_and_map_is_found_and_repaired(start):
    node = start(NFTABLES)
    chains = node.syncer.rules.content().chains
    filled = [
        name for name, items in nftables_objects(node.namespace, "onenth", "IPv4").items() if items
    ]
    missed = []
    for name in filled:
        is_set = name in {"cluster-ips", "node-port-ips", "hairpin"}
        kind = "chain" if name in chains else "set" if is_set else "map"
        node.namespace.run(["nft", f"flush {kind} ip onenth {name}"])
        if not node.finds_and_repairs(name):
            missed.append(name)

    assert "map-0-tcp-endpoints" in filled
    assert missed == []


def test_a_deleted_nftables_map_is_found_before_a_service_needs_it(start):
    node = start(NFTABLES)
    node.namespace.run(["nft", "delete map ip onenth udp-endpoints"])

    assert node.finds_and_repairs("udp-endpoints")


def chain_before(node, backend, text):
    """Return the nat chain that jumps to the one whose rules contain ``text``."""
    rules = iptables(node.namespace, backend, "save").splitlines()
    target = next(line.split()[1] for line in rules if text in line)
    return next(line.split()[1] for line in rules if line.endswith(f"-j {target}"))


@pytest.mark.parametrize("backend", BACKENDS)
def test_jumps_of_another_program_hide_no_emptied_chain(start, backend):
    node = start(backend)
    name = chain_before(node, backend, "10.64.0.3:")
    restore(node.namespace, backend, "nat", f"-F {name}", *[f"-A OUTPUT -j {name}"] * 5)

    assert node.finds_and_repairs(name)


def test_a_full_sync_rewrites_a_rule_whose_set_iptables_does_not_show(start):
    node = start("nft")
    name = chain_before(node, "nft", "10.64.0.3:")
    listing = ["nft", "--handle", "list", "chain", "ip", "nat", name]
    last = node.namespace.run(listing).stdout.splitlines()[-3].split()
    rule = f"ip saddr {{ 10.1.1.1, 10.2.2.2 }} counter jump {last[-4]}"
    node.namespace.run(["nft", f"replace rule ip nat {name} handle {last[-1]} {rule}"])
    node.sync_fully()

    assert "10.1.1.1" not in node.namespace.run(listing).stdout
