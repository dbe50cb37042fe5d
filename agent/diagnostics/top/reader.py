"""Detect which proxy mode onenth's rules are in, and create the reader for it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from agent.diagnostics.programmed import Absence
from agent.diagnostics.top.iptables import find_iptables_rules
from agent.diagnostics.top.nftables import find_nftables_rules
from agent.kernel.agent_socket import kube_proxy_is_running

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.config.settings import Config
    from agent.diagnostics.programmed import ProgrammedDestination
    from agent.diagnostics.top.statistics import TableCounters
    from agent.kernel.subprocess_runner import Runner
    from agent.state.model import Family


class RuleReader(Protocol):
    """Read-only access to onenth's rules in one proxy mode. Other programs' rules are skipped.

    ``destinations`` and ``listing`` read each rule only once, on first use. To see later changes,
    create another reader. An IP family without rules gives empty results.

    Every method raises ReadError or KernelError if the rules can't be read, and HostError (a
    KernelError) if a binary or privilege is missing.
    """

    @property
    def where(self) -> str:
        """``iptables-nft``, ``iptables-legacy`` or ``nftables``."""

    def destinations(
        self, family: Family, select: Callable[[ProgrammedDestination], bool] | None = None
    ) -> list[ProgrammedDestination]:
        """Return every destination once, including those that have no endpoints.

        ``select`` keeps only some. It sees each destination before its algorithm and endpoints are
        filled in, which is most of the work: about a second per 1,000 Services with iptables-nft.
        """

    def listing(self, family: Family, service: str) -> list[str]:
        """Return the rules of a Service port, in the order in which a packet meets them.

        ``service`` is named as in ``ProgrammedDestination``. The lines are those of iptables-save
        or ``nft list``, and there are none if the port has no rules.
        """

    def counters(self, family: Family) -> TableCounters:
        """Read how many connections each endpoint has received. Every call takes a new dump."""


def detect_reader(config: Config, runner: Runner) -> RuleReader | Absence:
    """Return a reader for onenth's rules on this node, or the reason why there is none.

    The agent doesn't have to be running. Of ``config``, only ``iptables.backend`` is used.

    In iptables mode, onenth's rules are the same as kube-proxy's, so we go by whether kube-proxy is
    running. If there are rules in both modes, packets meet those of nftables mode first.

    Raises:
        ReadError, KernelError: See ``RuleReader``.
    """
    if kube_proxy_is_running():
        return Absence.KUBE_PROXY
    return (
        find_nftables_rules(runner)
        or find_iptables_rules(config.iptables.backend, runner)
        or Absence.NO_RULES
    )
