"""Test all of onenth's tables with the newest nft, which can reserve more words than the system's.

It also prints rules in its own way, which an audit must not take for drift.
"""

import json
import subprocess
import sys

import pytest

from agent.addresses import Family
from agent.nftables.kernel.program import list_table
from agent.nftables.sync.audit import find_drift
from agent.proxy.state.model import (
    FAILOVER_TABLE,
    LOOPBACK_TABLE,
    NFTABLES_MODE_TABLE,
    TRACE_TABLE,
    Algorithm,
)
from tests.support import programs
from tests.support.netns.running import NFTABLES, NamespaceRunner, environment
from tests.support.netns.shim import mounted
from tests.support.nftables.nftables_cases import compile_case
from tests.support.objects import endpoint_slice, port, service
from tests.support.parity_cases import golden_file, load_cases

CASE_STRIDE = 20


@pytest.fixture(name="newest")
def _newest():
    """Return an argv prefix that runs a command with the newest nft in place of the system's."""
    return mounted([f"mount --bind {programs.require('nft-newest')} {programs.require('nft')}"])


def put_services(host):
    for number, algorithm in enumerate(Algorithm, 1):
        for offset, affinity in ((0, "None"), (10, "ClientIP")):
            name, index = f"web-{number + offset}", number + offset
            web = service(
                name,
                f"10.96.0.{index}",
                type="LoadBalancer",
                ports=[port(node_port=30000 + index)],
                ingress=[f"198.51.100.{index}"],
                loadBalancerSourceRanges=["10.0.0.0/24", "10.0.1.0/24", "172.16.0.1/32"],
                sessionAffinity=affinity,
            )
            web["metadata"]["annotations"] = {"onenth.dev/algorithm": algorithm.value}
            host.api.put(web, endpoint_slice(name, "10.64.0.1", "10.64.0.2"))


def test_every_table_is_written_and_loads_again_from_a_saved_ruleset(host, newest, make_namespace):
    def onenth(*arguments):
        argv = [*newest, sys.executable, "-m", "agent", *arguments]
        return host.namespace.popen(argv, env=environment(), stdout=subprocess.PIPE).communicate()[
            0
        ]

    put_services(host)
    host.namespace.run(["ip", "route", "add", "default", "dev", "lo"])
    flags = "--failover=full", "--nodeport-addresses=all,localhost"
    agent = host.agent(*flags, backend=NFTABLES, prefix=newest).start()
    findings = json.loads(onenth("verify", "--connect", "-o", "json"))["findings"]
    saved = host.namespace.run([*newest, "nft", "list ruleset"]).stdout
    agent.stop()
    onenth("cleanup")
    saved += host.namespace.run([*newest, "nft", "list ruleset"]).stdout
    make_namespace().run([*newest, "nft", "-f", "-"], stdin=saved)

    assert [each for each in findings if each["kind"].startswith("drift")] == []
    for table in (NFTABLES_MODE_TABLE, FAILOVER_TABLE, TRACE_TABLE, LOOPBACK_TABLE):
        assert f"table ip {table} {{" in saved or f"table inet {table} {{" in saved


def test_recorded_cluster_states_have_no_drift(namespace):
    nft = programs.require("nft-newest")
    different = {}
    for case in load_cases(golden_file())[::CASE_STRIDE]:
        rules = compile_case(case)
        namespace.run([nft, "-f", "-"], stdin=f"flush ruleset\n{rules.full_sync_commands()}")
        if drift := find_drift(rules, namespace.run([nft, "list ruleset"]).stdout, "onenth"):
            different[case["name"]] = drift

    assert different == {}


@pytest.mark.parametrize("is_newest", [False, True])
def test_a_terse_listing_has_no_elements_and_no_other_table(namespace, newest, is_newest):
    elements = "set s { type inet_service; elements = { 80 }; }"
    namespace.run(["nft", f"add table arp other; table ip onenth {{ {elements}; }}"])
    runner = NamespaceRunner(namespace, *(newest if is_newest else ()))

    listing = namespace.call(list_table, Family.V4, runner, terse=True)

    assert " ".join(listing.split()) == "table ip onenth { set s { type inet_service } }"
