"""Tests that odd Services don't hold up an ordinary one, with a real agent and kernel.

``make fuzz`` runs the same generator at full scale, and also measures delays and costs.
"""

import itertools
from pathlib import Path

import pytest

from tests.long.isolation.generator import Shape, objects, random_shape
from tests.long.isolation.trial import new_trial
from tests.support.netns.running import NFTABLES
from tests.support.wait import DEADLINE

#: Enough ports to select the tree layout, and addresses that would make it deep.
DEEP_TREE = Shape(ports=201, balancer_ips=9, source_ranges=1, numbering="spread", endpoints=1)


@pytest.mark.parametrize(
    ("seed", "backend"), [(0, "nft"), (6, "nft"), (2, NFTABLES), (4, NFTABLES), (8, "legacy")]
)
def test_generated_services_are_created_restored_and_deleted(
    tmp_path: Path, seed: int, backend: str
) -> None:
    tenant = objects(random_shape(seed, scale=0.25, max_rules=3000))
    with new_trial(tenant, backend, tmp_path) as trial:
        trial.start(DEADLINE)
        idle_rules = trial.rule_count()
        trial.create(DEADLINE)
        trial.restart(DEADLINE)
        assert trial.rule_count() > idle_rules
        trial.delete(DEADLINE)

        assert trial.rule_count() == idle_rules
        assert trial.problems() == []


@pytest.mark.parametrize(("jumps", "is_tree"), [(3, True), (4, False)])
def test_a_tree_is_used_only_if_it_leaves_room_for_other_programs_jumps(
    tmp_path: Path, jumps: int, *, is_tree: bool
) -> None:
    """Another program reaches KUBE-SERVICES through nested chains of its own."""
    with new_trial(objects(DEEP_TREE), "nft", tmp_path) as trial:
        trial.start(DEADLINE)
        path = ["OUTPUT", *(f"OTHER-{n}" for n in range(jumps)), "KUBE-SERVICES"]
        lines = [f":{chain} - [0:0]" for chain in path[1:-1]]
        lines += [f"-A {source} -j {target}" for source, target in itertools.pairwise(path)]
        restore = ["xtables-nft-multi", "iptables-restore", "--noflush"]
        trial.proxy.namespace.run(restore, stdin="\n".join(["*nat", *lines, "COMMIT", ""]))
        trial.create(DEADLINE)
        trial.restart(DEADLINE)

        assert trial.problems() == []
        assert ("KUBE-SVC-TREE-" in trial.proxy.rules()) is is_tree
        assert trial.proxy.metric("onenth_quarantined_services", ip_family="IPv4") == 0
