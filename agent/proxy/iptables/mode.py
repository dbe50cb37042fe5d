"""The iptables implementation of ``ProxyMode``.

``agent.proxy.mode`` documents the contract of the interface's methods. A ``Tool`` is a
backend's binary.
"""

import functools
import time
from collections.abc import Callable, Sequence

import msgspec

from agent import logs
from agent.addresses import Family
from agent.errors import HostError, KernelError
from agent.linux import nfacct, nftables_netlink
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner
from agent.proxy.config.settings import Config
from agent.proxy.iptables.kernel import backend_choice
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool
from agent.proxy.iptables.kernel.iptables import Iptables, detect_features
from agent.proxy.iptables.kernel.localnet import write_guard
from agent.proxy.iptables.kernel.set_keeper import SetKeeper
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.mode import Capabilities
from agent.proxy.state.model import COUNTER_INVALID, COUNTER_LOCALHOST, NodeConfig
from agent.proxy.state.node import KernelFacts
from agent.proxy.sync.family_syncer import Measure


class IptablesMode:
    """Implements Services with the same chains as kube-proxy, on either iptables backend."""

    name = "iptables"
    failure_metrics = (
        "kubeproxy_sync_proxy_rules_iptables_restore_failures_total",
        "kubeproxy_sync_proxy_rules_iptables_partial_restore_failures_total",
    )
    sync_cpu_factor = 12
    uses_service_cidrs = False

    def __init__(self, config: Config, runner: Runner) -> None:
        self._config = config
        self._runner = runner
        #: The nfacct counters that rules can reference, as (IP family, name). Set by
        #: ``detect_capabilities``.
        self._counters: frozenset[tuple[Family, str]] = frozenset()

    def require_programs(self) -> None:
        """Raise ToolMissingError if neither backend is installed."""
        backend_choice.installed(self._runner)

    def versions(self) -> dict[str, str | None]:
        """Map ``iptables-legacy`` and ``iptables-nft`` to their versions, or None if missing."""
        tools = backend_choice.available_tools(self._runner)
        versions = {tool.backend: tool.version for tool in tools}
        return {f"iptables-{backend.value}": versions.get(backend) for backend in Backend}

    def backend(self) -> str:
        """Return ``legacy`` or ``nft``."""
        return self._tool.backend.value

    @functools.cached_property
    def _tool(self) -> Tool:
        """The binary of the backend that ``detect_capabilities`` selected.

        If it hasn't run, the ``iptables.backend`` setting decides. Its value ``auto`` selects the
        backend that the kubelet uses.

        Raises:
            ToolMissingError: The backend isn't installed.
        """
        return backend_choice.choose(self._config.iptables.backend, self._runner).tool

    def detect_capabilities(self) -> Capabilities:
        """Select the backend, create the nfacct counters, and detect which IP families work.

        Raises:
            HostError: A binary or privilege is missing, or neither IP family works.
            KernelError: The other backend already contains Service rules, or a transient error
                prevented the detection.
        """
        log = logs.get()
        choice = backend_choice.choose(self._config.iptables.backend, self._runner)
        if choice.backend is Backend.NFT and nftables_netlink.is_missing():
            raise HostError(
                f"cannot use the nft backend because {nftables_netlink.NO_NFTABLES_MESSAGE}: set"
                " iptables.backend to auto or legacy"
            )
        backend_choice.require_other_backend_empty(choice, self._runner)

        tool = self._tool = choice.tool
        features = detect_features(tool, runner=self._runner, counters=_create_counters())
        self._counters = features.counters

        log.info(
            "iptables",
            backend=tool.backend.value,
            reason=choice.reason,
            version=tool.version,
            path=str(tool.path),
            families=[family.value for family in Family if family not in features.missing],
        )
        for (family, name), reason in features.uncounted.items():
            text = "rules without nfacct counter"
            log.warning(text, family=family.value, counter=name, reason=reason)
        description = f"{tool.backend.value} {tool.version} ({choice.reason})"
        return Capabilities(version=tool.version, description=description, missing=features.missing)

    def write_loopback_guard(self) -> None:
        """Write the rule that drops packets from other hosts to 127.0.0.0/8."""
        write_guard(Iptables(self._tool, Family.V4, runner=self._runner))

    def kernel_facts(self, family: Family, facts: KernelFacts) -> KernelFacts:
        """Return a copy of ``facts`` that records which nfacct counters the rules can reference."""
        return msgspec.structs.replace(
            facts,
            count_invalid=self._can_count(family, COUNTER_INVALID),
            count_localhost=self._can_count(family, COUNTER_LOCALHOST),
        )

    def _can_count(self, family: Family, counter: str) -> bool:
        """Return whether rules can reference an nfacct counter, recreating it if it was deleted.

        The kernel rejects any rule that references a missing counter. Node port rules reference a
        counter, so without this check, deleting it would break every Service that has a node port.
        """
        if (family, counter) not in self._counters:
            return False
        try:
            nfacct.ensure(counter)
        except KernelError as error:
            return error.is_transient  # if so, the counter most likely still exists
        return True

    def syncer(
        self, node: NodeConfig, runner: Runner, measure: Measure, ruleset: RulesetPoller
    ) -> IptablesSyncer:
        """Create the syncer that programs the chains for ``node.family`` in the chosen backend."""
        kernel = Iptables(self._tool, node.family, runner=runner, ruleset=ruleset)
        rules = RuleSet(node, self._config.dispatch)
        sets = SetKeeper(node.family, kernel)
        return IptablesSyncer(rules, kernel, time.monotonic, measure=measure, sets=sets)

    def packet_counters(self, families: Sequence[Family]) -> dict[str, Callable[[], float | None]]:
        """Map each nfacct counter that ``families`` can use to a function that reads its count."""
        return {
            counter: functools.partial(nfacct.read_packets, counter)
            for family, counter in self._counters
            if family in families
        }


def _create_counters() -> list[str]:
    """Create any missing nfacct counters, and return the names of those now available."""
    existing = []
    for name in (COUNTER_INVALID, COUNTER_LOCALHOST):
        try:
            nfacct.ensure(name)
        except KernelError as error:
            if error.is_transient:
                raise
            text = "nfacct counter unavailable, omitting its metric"
            logs.get().warning(text, counter=name, reason=str(error))
        else:
            existing.append(name)
    return existing
