"""Test how the agent copes with kernels that have nf_tables but lack an optional part of it.

The ``without()`` helper simulates such a kernel. In test names, "timeouts" are conntrack timeout
policies, which failover needs in order to retry an unanswered SYN on another endpoint.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.table import rules
from agent.failover.table.reader import read_template
from agent.proxy.state.model import FailoverLevel, NodeConfig
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster
from tests.support.netns.forked import run_onenth
from tests.support.netns.missing_features import without
from tests.support.netns.running import NFTABLES, Host
from tests.support.paths import ROOT

#: nftables expressions that have no NFT_<NAME> kernel option. Those in the first row are part of
#: NF_TABLES itself, and those in the second come with NFT_CT.
EXPRESSIONS_WITHOUT_OWN_OPTION = {
    *("bitwise", "byteorder", "cmp", "dynset", "immediate", "lookup", "meta", "payload"),
    *("ct_timeout", "notrack"),
}


@pytest.fixture(scope="module", name="without_timeouts")
def _without_timeouts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FailoverCluster]:
    """Run a cluster without CONFIG_NF_CONNTRACK_TIMEOUT (simulated), as on a Raspberry Pi."""
    prefix = without(tmp_path_factory.mktemp("kernel"), "timeout")
    with FailoverCluster("nft", "eject", prefix=prefix) as cluster:
        yield cluster


@pytest.mark.parametrize("family", [V4, V6])
def test_refusal_is_retried_without_timeouts(
    without_timeouts: FailoverCluster, family: int
) -> None:
    stopped, healthy = endpoints = without_timeouts.endpoints(2, family)
    service = without_timeouts.service(endpoints)
    stopped.refuse()
    assert without_timeouts.outcomes(service, 30) == {healthy.ip: 30}


def test_ejection_moves_pending_connections_without_timeouts(
    without_timeouts: FailoverCluster,
) -> None:
    dead = without_timeouts.other_node()
    (healthy,) = without_timeouts.endpoints(1)
    service = without_timeouts.service([*dead.pods, healthy])
    dead.die()
    assert without_timeouts.outcomes(service, 30) == {healthy.ip: 30}


def test_status_says_what_is_lost_without_timeouts(without_timeouts: FailoverCluster) -> None:
    status = " ".join(run_onenth(without_timeouts.node, "status").stdout.split())
    assert "limited this kernel has no CONFIG_NF_CONNTRACK_TIMEOUT, so unanswered SYNs" in status


def test_log_has_one_warning_without_timeouts(without_timeouts: FailoverCluster) -> None:
    events = [line["event"] for line in without_timeouts.agent.logs()]
    assert [event for event in events if event.startswith("failover")] == ["failover limited"]


def test_verify_accepts_the_table_without_timeouts(without_timeouts: FailoverCluster) -> None:
    report = run_onenth(without_timeouts.node, "verify").stdout
    assert "failover: eject" in report
    assert "onenth-failover" not in report


@pytest.mark.parametrize("missing", ["NFT_REJECT", "NET_RAW"])
def test_ejection_works_without_reset_support(tmp_path: Path, missing: str) -> None:
    """The agent still ejects a dead node, meaning that it stops using the node's endpoints.

    Without NFT_REJECT or CAP_NET_RAW, it can't reset connections to them, and logs a warning.
    """
    without_net_raw = ["setpriv", "--bounding-set=-net_raw"]
    prefix = without_net_raw if missing == "NET_RAW" else without(tmp_path, "reject")
    with FailoverCluster("nft", "eject", prefix=prefix) as cluster:
        node = cluster.other_node()
        service = cluster.service([*node.pods, *cluster.endpoints(1)])
        node.die()
        cluster.wait_ejected(service)
        (warning,) = cluster.agent.logged("failover limited")
        assert missing in warning["reason"]


def test_connections_are_retried_instead_of_skipping_without_reject(tmp_path: Path) -> None:
    with FailoverCluster("nft", "eject", prefix=without(tmp_path, "reject")) as cluster:
        silent, healthy = endpoints = cluster.endpoints(2)
        service = cluster.service(endpoints, algorithm="round-robin")
        cluster.select(service, silent)
        silent.die()

        # The first connections wait a second, so the others would skip the silent endpoint.
        outcomes = cluster.outcomes(service, 10) + cluster.outcomes(service, 10)

        assert (outcomes, len(silent.connects)) == ({healthy.ip: 20}, 20)


@pytest.mark.parametrize(
    ("features", "expression"),
    [("numgen", "numgen random mod 5"), ("timeout hash", "jhash ct original ip")],
)
def test_warning_names_the_rejected_expression(
    host: Host, tmp_path: Path, features: str, expression: str
) -> None:
    agent = host.agent("--ip-families", "IPv4", prefix=without(tmp_path, *features.split()))
    error = agent.start().wait_logged("failover unavailable")["error"]
    assert f"the kernel rejected '{expression}" in error


def test_nftables_mode_names_the_rejected_expression(host: Host, tmp_path: Path) -> None:
    agent = host.agent(backend=NFTABLES, prefix=without(tmp_path, "fib")).launch()
    assert agent.wait() == 3
    message = " ".join(agent.stderr().split())
    assert "the kernel rejected 'fib daddr type'" in message
    assert message.count("fib daddr type") == 1
    assert "^" not in message


def test_iptables_nft_names_the_missing_compat_module(host: Host, tmp_path: Path) -> None:
    agent = host.agent(backend="nft", prefix=without(tmp_path, "match", "target")).launch()
    assert agent.wait() == 3
    assert "the kernel is missing nft_compat" in " ".join(agent.stderr().split())


def test_verify_explains_a_table_that_the_agent_cannot_write(host: Host, tmp_path: Path) -> None:
    agent = host.agent("--ip-families", "IPv4", prefix=without(tmp_path, "numgen"))
    agent.start().wait_logged("failover unavailable")

    result = run_onenth(host.namespace, "verify")

    assert "onenth-failover" not in result.stdout
    assert "the kernel rejected 'numgen random mod 5'" in " ".join(result.stderr.split())


def test_the_docs_list_the_kernel_option_for_each_expression(namespace: Namespace) -> None:
    table = rules.replace_table(
        read_template(), NodeConfig(Family.V4, "", failover=FailoverLevel.FULL), {}
    )
    code = namespace.run(["nft", "--debug", "netlink", "--file", "-"], stdin=table).stdout
    expressions = set(re.findall(r"\[ (\w+)", code)) - EXPRESSIONS_WITHOUT_OWN_OPTION
    page = (ROOT / "docs/compatibility.md").read_text(encoding="utf-8")
    assert "numgen" in expressions
    assert {name for name in expressions if f"`NFT_{name.upper()}`" not in page} == set()
