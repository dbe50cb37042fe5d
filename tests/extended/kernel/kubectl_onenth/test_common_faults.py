"""Test that the ``kubectl onenth explain`` plugin command diagnoses common Service problems.

Each scenario in tests/support/kubectl_onenth/cases.py starts from the description of a healthy
cluster (a ``Scene``) and modifies it. The test sets up that cluster, confirms the symptom with real
connections, and then checks the plugin's diagnosis.
"""

import re
from collections.abc import Iterator

import pytest

from agent.first_line import MAX_CHARS
from tests.support import programs
from tests.support.kubectl_onenth.cases import BLIND, FURTHER, Case
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import Scene, ScenePod

CASES = [*BLIND, *FURTHER]
#: Matches the opening words of each fix that the plugin can suggest.
REMEDIES = re.compile(
    r"\b(Set |set targetPort|Let |Make |Allow |add \S+ to the selector|Connect to |Use |Check "
    r"|should be: |With externalTrafficPolicy|External clients |To point to an IP)"
)
#: NetworkPolicy rules for one pod, in the style of kube-router. Mark 0x10000 means that a policy
#: allows the packet, and 0x20000 that the packet has made it through the pod's chain.
POLICY = """\
*filter
:KUBE-ROUTER-FORWARD -
:KUBE-ROUTER-OUTPUT -
:{chain} -
:KUBE-NWPLCY-WEB -
-I FORWARD 1 -m comment --comment "network policies" -j KUBE-ROUTER-FORWARD
-I FORWARD 2 -m mark --mark 0x20000/0x20000 -j ACCEPT
-I OUTPUT 1 -m comment --comment "network policies" -j KUBE-ROUTER-OUTPUT
-A KUBE-ROUTER-FORWARD -d {ip} -m comment --comment "to shop/{pod}" -j {chain}
-A KUBE-ROUTER-FORWARD -d {ip} -m physdev --physdev-is-bridged -j {chain}
-A KUBE-ROUTER-OUTPUT -d {ip} -m comment --comment "to shop/{pod}" -j {chain}
-A {chain} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A {chain} -d {ip} -m comment --comment "from its node" -m addrtype --src-type LOCAL -j ACCEPT
-A {chain} -d {ip} -m comment --comment "policy shop/only-client" -j KUBE-NWPLCY-WEB
-A {chain} -m mark ! --mark 0x10000/0x10000 -m limit --limit 10/min -j NFLOG --nflog-group 100
-A {chain} -m comment --comment "no policy of shop/{pod} allows it" {unmarked} -j REJECT
-A {chain} -j MARK --set-xmark 0x0/0x10000
-A {chain} -j MARK --set-xmark 0x20000/0x20000
-A KUBE-NWPLCY-WEB {allowed} -j MARK --set-xmark 0x10000/0x10000
-A KUBE-NWPLCY-WEB {allowed} -m mark --mark 0x10000/0x10000 -j RETURN
COMMIT
"""
SETS = """\
create KUBE-SRC-WEB hash:ip timeout 0
create KUBE-DST-WEB hash:ip timeout 0
add KUBE-SRC-WEB 10.244.1.11
add KUBE-DST-WEB 10.244.2.11
add KUBE-DST-WEB 10.244.3.11
"""


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OverlayCluster]:
    """A three-node cluster of network namespaces, in which each test sets up its own ``Scene``."""
    with OverlayCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.build()
        yield cluster


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.set_up.__name__)
def test_explain_names_the_cause_first_and_suggests_only_the_right_fix(
    cluster: OverlayCluster, case: Case
) -> None:
    scene = Scene()
    case.set_up(scene)

    with cluster.running(scene):
        gets = cluster.outcomes(scene, *case.client.split(), is_patient="timeout" not in case.gets)
        result = kubectl_onenth(cluster.api, "explain", *case.command.split())

    assert gets == set(case.gets.split())
    verdict, _, details = result.stdout.partition("\n")
    details = " ".join(details.partition("\nNot checked\n")[0].split())
    assert (case.cause in verdict, result.exit_code) == (True, case.status), result.output
    assert len(verdict) <= MAX_CHARS
    assert case.shows in details
    assert case.remedy in details
    assert not REMEDIES.search(details.replace(case.remedy or "\n", "")), result.output


@pytest.mark.parametrize(
    ("client", "gets", "status", "verdict"),
    [
        ("client", "works", 0, "connections pass on n1"),
        ("batch", "refused", 1, "denied by a NetworkPolicy, rejected by filter KUBE-POD-FW-WEB-"),
        ("", "", 0, "depends on the client: a network policy denies some probes"),
    ],
)
def test_policy_rules_are_a_problem_only_for_a_client_that_they_deny(
    cluster: OverlayCluster, client: str, gets: str, status: int, verdict: str
) -> None:
    """The probes alone must show which clients a policy denies.

    No NetworkPolicy object exists. The rules allow the pod ``client`` and deny the pod ``batch``.

    The last case names no client, so the probes come from the nodes and from sample pods. An
    endpoint's policy rules reject some of those, but allowed pods still get through,
    so the plugin must not report the Service as broken.
    """
    scene = Scene()
    scene.pods["batch"] = ScenePod(1, 12, {"app": "batch"})
    ipset = programs.require("ipset")
    for name in ("web-a", "web-b"):
        rules = POLICY.format(
            pod=name,
            ip=scene.pods[name].ips[0],
            chain=f"KUBE-POD-FW-{name.upper()}",
            unmarked="-m mark ! --mark 0x10000/0x10000",
            allowed="-p tcp -m set --match-set KUBE-SRC-WEB src"
            " -m set --match-set KUBE-DST-WEB dst -m tcp --dport 8080",
        )
        write = f"echo '{SETS}' | {ipset} -! restore; echo '{rules}' | iptables-nft-restore -n"
        scene.commands.append((scene.pods[name].node, write, ":"))
    options = ["--connect", f"--from=pod/{client}"] if client else ["--connect"]

    with cluster.running(scene):
        assert not client or cluster.outcomes(scene, client, "web:80", is_patient=True) == {gets}
        result = kubectl_onenth(cluster.api, "explain", "svc/web", *options)

    assert (verdict in result.stdout.splitlines()[0], result.exit_code) == (True, status), (
        result.output
    )
