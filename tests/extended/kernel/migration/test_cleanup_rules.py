"""Test ``clean``, the function behind ``onenth cleanup``, against both iptables backends."""

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.subprocess_runner import SubprocessRunner
from agent.migration.cleanup import clean
from agent.proxy.iptables.kernel.backend_choice import Backend, installed
from agent.proxy.iptables.kernel.iptables import Iptables

#: Rules that onenth or kube-proxy would leave behind for a NodePort Service with one endpoint,
#: plus two chains that aren't the proxy's: OTHERS and KUBE-IPTABLES-HINT.
PROXY_RULES = """*nat
:KUBE-EXT-AAAAAAAAAAAAAAAA - [0:0]
:KUBE-MARK-MASQ - [0:0]
:KUBE-NODEPORTS - [0:0]
:KUBE-POSTROUTING - [0:0]
:KUBE-SEP-AAAAAAAAAAAAAAAA - [0:0]
:KUBE-SERVICES - [0:0]
:KUBE-SVC-AAAAAAAAAAAAAAAA - [0:0]
:OTHERS - [0:0]
-A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
-A PREROUTING -j OTHERS
-A OUTPUT -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
-A POSTROUTING -m comment --comment "kubernetes postrouting rules" -j KUBE-POSTROUTING
-A KUBE-EXT-AAAAAAAAAAAAAAAA -j KUBE-MARK-MASQ
-A KUBE-EXT-AAAAAAAAAAAAAAAA -j KUBE-SVC-AAAAAAAAAAAAAAAA
-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000
-A KUBE-NODEPORTS -p tcp -m tcp --dport 30080 -j KUBE-EXT-AAAAAAAAAAAAAAAA
-A KUBE-SEP-AAAAAAAAAAAAAAAA -s 10.0.0.1/32 -j KUBE-MARK-MASQ
-A KUBE-SEP-AAAAAAAAAAAAAAAA -p tcp -m tcp -j DNAT --to-destination 10.0.0.1:8080
-A KUBE-SERVICES -d 10.96.0.1/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-AAAAAAAAAAAAAAAA
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-SVC-AAAAAAAAAAAAAAAA -j KUBE-SEP-AAAAAAAAAAAAAAAA
-A OTHERS -d 192.0.2.1/32 -j RETURN
COMMIT
*mangle
:KUBE-IPTABLES-HINT - [0:0]
:KUBE-PROXY-CANARY - [0:0]
COMMIT
"""


@pytest.mark.parametrize("backend", [Backend.NFT, Backend.LEGACY])
def test_clean_removes_and_counts_service_chains_and_jumps(
    namespace: Namespace, backend: Backend
) -> None:
    """The kernel won't delete a chain that is still referenced, so the jumps have to go first.

    The reported count is made up of seven nat chains, KUBE-PROXY-CANARY, and three jumps from
    built-in chains. The kubelet's KUBE-IPTABLES-HINT and another program's OTHERS chain are kept.
    """
    runner = SubprocessRunner()
    tool = namespace.call(installed, runner)[backend]
    assert tool is not None
    iptables = Iptables(tool, Family.V4, runner=runner)
    namespace.call(iptables.restore, PROXY_RULES)
    before = namespace.call(clean, backend.value, dry_run=True)
    (removed,) = namespace.call(clean, backend.value, dry_run=False)
    assert before == [removed]
    assert removed.items == ("8 chains and 3 jumps",)
    left = namespace.call(iptables.save_all)
    chains = {line.split()[0] for line in left.splitlines() if line.startswith((":KUBE", ":OTH"))}
    assert chains == {":OTHERS", ":KUBE-IPTABLES-HINT"}
    rules = [line for line in left.splitlines() if line.startswith("-A")]
    assert rules == ["-A PREROUTING -j OTHERS", "-A OTHERS -d 192.0.2.1/32 -j RETURN"]
    assert namespace.call(clean, backend.value, dry_run=False) == []
