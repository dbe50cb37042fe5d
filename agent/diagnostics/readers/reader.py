"""Detect which proxy mode onenth's rules are in, and create the reader for it.

A reader's ``where`` is ``iptables-nft``, ``iptables-legacy`` or ``nftables``. Its methods are:

- ``destinations`` returns every destination once, even those without endpoints. ``select`` keeps
  only some. It sees each before its endpoints are filled in, which is most of the work.
- ``listing`` returns a Service port's rules as the kernel's tools print them, in the order in which
  a packet meets them.
- ``serves_node_ports_on`` says whether packets for a loopback IP reach the node ports.
- ``restricted_ips`` returns the load balancer IPs that have source ranges.
- ``services`` names the Service port of each destination, without reading any endpoints.
- ``forget`` makes the others ask the kernel again. They may otherwise reuse what they have read.

They raise KernelError if the rules can't be read.
"""

from agent.diagnostics.programmed import Absence
from agent.diagnostics.readers.iptables import IptablesReader, find_iptables_rules
from agent.diagnostics.readers.nftables import NftablesReader, find_nftables_rules
from agent.linux.subprocess_runner import Runner
from agent.migration.kube_proxy_process import kube_proxy_is_running
from agent.proxy.config.settings import Config

#: Read-only access to onenth's rules in one proxy mode. Other programs' rules are skipped.
RuleReader = IptablesReader | NftablesReader


def detect_reader(config: Config, runner: Runner) -> RuleReader | Absence:
    """Return a reader for onenth's rules on this node, or the reason why there is none.

    The agent doesn't have to be running. Of ``config``, only ``iptables.backend`` is used.

    In iptables mode, onenth's rules are the same as kube-proxy's, so we go by whether kube-proxy is
    running. If there are rules in both modes, packets meet those of nftables mode first.

    Raises:
        KernelError: The rules can't be read.
    """
    if kube_proxy_is_running():
        return Absence.KUBE_PROXY
    return (
        find_nftables_rules(runner)
        or find_iptables_rules(config.iptables.backend, runner)
        or Absence.NO_RULES
    )
