"""The iptables implementation of ``ProxyMode``.

``agent.proxy.mode`` documents the contract of the interface's methods. A ``Tool`` is a
backend's binary.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING

import msgspec

from agent import logs
from agent.addresses import Family
from agent.errors import HostError, KernelError, ReadError
from agent.linux import ip_sets, nfacct, nftables_netlink
from agent.migration import ipvs
from agent.proxy.iptables.kernel import backend_choice, client_sets, leftovers
from agent.proxy.iptables.kernel.backend_choice import SERVICES_JUMP, Backend, Tool
from agent.proxy.iptables.kernel.installed import read_services
from agent.proxy.iptables.kernel.iptables import Iptables, probe
from agent.proxy.iptables.kernel.legacy_size import TableSize, read_size
from agent.proxy.iptables.kernel.localnet import has_guard, write_guard
from agent.proxy.iptables.kernel.set_keeper import SetKeeper
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.mode import Capabilities
from agent.proxy.state.model import COUNTER_INVALID, COUNTER_LOCALHOST, Proxy
from agent.proxy.sync.takeover import CleanupResult, Leftover, LeftoverList

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from agent.linux.ruleset import Ruleset
    from agent.linux.subprocess_runner import Runner
    from agent.proxy.config.settings import Config
    from agent.proxy.mode import InstalledServices
    from agent.proxy.state.model import NodeConfig
    from agent.proxy.state.node import KernelFacts
    from agent.proxy.sync.family_syncer import Measure

_SETS = "IP sets for session affinity"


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
        self._known_tool: Tool | None = None
        #: The nfacct counters that rules can reference, as (IP family, name). Set by ``probe``.
        self._counters: frozenset[tuple[Family, str]] = frozenset()
        #: The size of each legacy nat table when it was last found to have no Service rules.
        self._clean_legacy_sizes: dict[Family, TableSize | None] = {}
        self._families_without_sets: set[Family] = set()  # where no leftover IP sets remain

    def require_programs(self) -> None:
        """Raise ToolMissingError if neither backend is installed."""
        backend_choice.installed(self._runner)

    def versions(self) -> dict[str, str | None]:
        """Map ``iptables-legacy`` and ``iptables-nft`` to their versions, or None if missing."""
        versions = {tool.backend: tool.version for tool in self.tools}
        return {f"iptables-{backend.value}": versions.get(backend) for backend in Backend}

    def backend(self) -> str:
        """Return ``legacy`` or ``nft``."""
        return self.tool().backend.value

    @functools.cached_property
    def tools(self) -> list[Tool]:
        """The binary of each installed backend. Empty if iptables isn't installed."""
        return backend_choice.available_tools(self._runner)

    def tool(self) -> Tool:
        """Return the binary of the backend that ``probe`` selected.

        If it hasn't run, the ``iptables.backend`` setting decides. Its value ``auto`` selects the
        backend that the kubelet uses.

        Raises:
            ToolMissingError: The backend isn't installed.
        """
        if self._known_tool is None:
            self._known_tool = backend_choice.choose(
                self._config.iptables.backend, self._runner
            ).tool
        return self._known_tool

    def probe(self) -> Capabilities:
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

        tool = self._known_tool = choice.tool
        features = probe(tool, runner=self._runner, counters=_create_counters())
        self._counters = features.counters

        log.info(
            "iptables",
            backend=tool.backend.value,
            reason=choice.reason,
            version=tool.version,
            path=str(tool.path),
            families=[family.value for family in features.families],
        )
        for (family, name), reason in features.uncounted.items():
            text = "rules without nfacct counter"
            log.warning(text, family=family.value, counter=name, reason=reason)
        description = f"{tool.backend.value} {tool.version} ({choice.reason})"
        return Capabilities(version=tool.version, description=description, missing=features.missing)

    def write_loopback_guard(self) -> None:
        """Write the rule that drops packets from other hosts to 127.0.0.0/8."""
        write_guard(Iptables(self.tool(), Family.V4, runner=self._runner))

    def has_loopback_guard(self) -> bool:
        """Return whether either backend has that rule, which the kubelet writes too."""
        tools = (tool for tool in self.tools if tool.has_table(Family.V4, "filter"))
        return any(has_guard(Iptables(tool, Family.V4, runner=self._runner)) for tool in tools)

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
        self, node: NodeConfig, runner: Runner, measure: Measure, ruleset: Ruleset
    ) -> IptablesSyncer:
        """Create the syncer that programs the chains for ``node.family`` in the chosen backend."""
        kernel = Iptables(self.tool(), node.family, runner=runner, ruleset=ruleset)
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

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return ``{Proxy.EITHER}`` if Service rules are active, or an empty set otherwise.

        onenth and kube-proxy write the same chains, so they can't be told apart. The rules count as
        active if a built-in chain jumps to KUBE-SERVICES and KUBE-SERVICES isn't empty. The initial
        sync fills that chain last, so a half-written rule set doesn't count.
        """
        if not self.tools:
            return set()
        try:
            wanted = self._config.iptables.backend
            texts = backend_choice.save_backend_in_use(wanted, families, self._runner)
        except ReadError:
            return set()  # the error is reported later, when the caller reads the rules

        rule = f"\n-A {chain_names.SERVICES} "
        serves = any(rule in text and SERVICES_JUMP.search(text) for text in texts)
        return {Proxy.EITHER} if serves else set()

    def has_services(self, family: Family) -> bool:
        """Return whether PREROUTING leads to a Service's rules in either backend's nat table."""
        for tool in self.tools:
            iptables = Iptables(tool, family, runner=self._runner)
            if not tool.has_table(family, "nat") or iptables.is_dormant("nat"):
                continue
            jumps = iptables.chain("nat", "PREROUTING") or ()
            if any(rule.endswith(f"-j {chain_names.SERVICES}") for rule in jumps):
                rules = iptables.chain("nat", chain_names.SERVICES) or ()
                if not all(rule.endswith(f"-j {chain_names.NODEPORTS}") for rule in rules):
                    return True
        return False

    def installed_services(self, family: Family) -> InstalledServices:
        """Read the Services from the dispatch chains of both backends."""
        return read_services(self.tools, family, self._runner)

    def leftovers(self, family: Family, proxies: Collection[Proxy]) -> Iterator[Leftover]:
        """Yield a removal step for each backend in which ``proxies`` may have left rules.

        ``proxies`` says whose rules to remove. ``Proxy.EITHER`` selects the iptables mode rules,
        which either onenth or kube-proxy could have written. ``Proxy.KUBE_PROXY`` selects the
        chains of kube-proxy's IPVS mode, and ``Proxy.ONENTH`` the IP sets for session affinity.
        """
        rules = list(self._leftover_rules(family, proxies))
        yield from rules
        if Proxy.ONENTH in proxies:
            is_all = Proxy.EITHER in proxies
            yield from self._leftover_sets(family, is_all=is_all, waits=is_all and bool(rules))

    def _leftover_sets(self, family: Family, *, is_all: bool, waits: bool) -> Iterator[Leftover]:
        """Yield a step that destroys all IP sets, or only those that no rule uses.

        It ``waits`` for the sets if their rules have just been removed, and else skips busy ones.
        """
        # Sets that appear later are no sign of a proxy: some programs restore all saved IP sets.
        if family in self._families_without_sets:
            return
        usages = client_sets.usages(family)
        names = {name for name, use in usages.items() if is_all or not use.references}
        if not names:
            self._families_without_sets.add(family)
        elif waits:
            destroy = functools.partial(client_sets.destroy_when_released, family, names)
            yield Leftover(_SETS, destroy)
        else:
            yield Leftover(_SETS, functools.partial(ip_sets.destroy, names))

    def _leftover_rules(self, family: Family, proxies: Collection[Proxy]) -> Iterator[Leftover]:
        has_ipvs = Proxy.KUBE_PROXY in proxies and bool(ipvs.set_names(family))
        if not has_ipvs and Proxy.EITHER not in proxies:
            return
        for tool in self.tools:
            iptables = Iptables(tool, family, runner=self._runner)
            if Proxy.EITHER in proxies and self._has_rules(tool, family):
                remove = functools.partial(leftovers.remove_replaced_rules, iptables)
                yield Leftover(f"iptables rules ({tool.backend.value})", remove)
            elif has_ipvs:  # IPVS mode's IP sets can't be deleted while rules reference them
                yield Leftover(None, functools.partial(leftovers.remove_ipvs_chains, iptables))

    def _has_rules(self, tool: Tool, family: Family) -> bool:
        """Return whether a backend's nat table contains KUBE-SERVICES or any per-Service chain.

        If the table can't be read, this raises KernelError. On legacy, which needs CAP_NET_RAW, it
        does so only for a transient error, and returns False otherwise.
        """
        if tool.backend is Backend.NFT:
            return leftovers.has_service_chains(tool.chains(family, ["nat"], self._runner))
        if not tool.has_table(family, "nat"):
            return False

        # The main loop checks for leftovers periodically, and loading python-iptables would block
        # it for 0.3 s each time. Service rules can't have appeared unless the size has changed.
        size = read_size(family, "nat")
        if (family, size) in self._clean_legacy_sizes.items():
            return False
        chains = backend_choice.readable_chains(tool, family, ["nat"], self._runner)
        if leftovers.has_service_chains(chains):
            return True
        self._clean_legacy_sizes[family] = size
        return False

    def cleanup(self, *, backend: str | None, dry_run: bool) -> list[CleanupResult]:
        """Remove the proxy's chains and jumps from ``backend``, or from both backends if None."""
        tools = [tool for tool in self.tools if backend in {None, tool.backend.value}]
        results = [
            leftovers.clean_tables(tool, family, self._runner, dry_run=dry_run)
            for tool in tools
            for family in Family
        ]
        kept = [tool for tool in self.tools if tool not in tools]

        def sets(family: Family) -> Iterator[Leftover]:
            is_shared = any(self._has_rules(tool, family) for tool in kept)
            return self._leftover_sets(family, is_all=not is_shared, waits=True)

        for family in Family:
            unused = LeftoverList(functools.partial(sets, family))
            results.append(unused.clean(family.value, dry_run=dry_run))
        return results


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
