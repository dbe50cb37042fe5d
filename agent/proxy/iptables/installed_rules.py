"""The iptables implementation of ``InstalledRules``, which documents each method's contract."""

import functools
import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence

from agent.addresses import Family
from agent.errors import KernelError
from agent.linux import ip_sets
from agent.linux.subprocess_runner import Runner
from agent.proxy.installed_rules import InstalledServices
from agent.proxy.iptables.kernel import backend_choice, client_sets, leftovers
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool
from agent.proxy.iptables.kernel.installed import read_services
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.kernel.legacy_size import TableSize, read_size
from agent.proxy.iptables.kernel.localnet import has_guard, write_guard
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.base_chains import INPUT_FIREWALL
from agent.proxy.ipvs_sets import ipvs_set_names
from agent.proxy.state.model import Proxy
from agent.proxy.sync.takeover import CleanupResult, Leftover, LeftoverList

_SETS = "IP sets for session affinity"


class IptablesRules:
    """Inspects and removes onenth's and kube-proxy's chains, in both iptables backends."""

    mode = "iptables"

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        #: The size of each legacy nat table when it was last found to have no Service rules.
        self._clean_legacy_sizes: dict[Family, TableSize | None] = {}
        self._families_without_sets: set[Family] = set()  # where no leftover IP sets remain

    @functools.cached_property
    def _tools(self) -> list[Tool]:
        """The binary of each installed backend. Empty if iptables isn't installed."""
        return backend_choice.available_tools(self._runner)

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return ``{Proxy.EITHER}`` if Service rules are active, or an empty set otherwise.

        onenth and kube-proxy write the same chains, so they can't be told apart. The rules count as
        active if a built-in chain jumps to KUBE-SERVICES and KUBE-SERVICES isn't empty. The initial
        sync fills that chain last, so a half-written rule set doesn't count.
        """
        errors = []
        for tool, family in itertools.product(self._tools, families):
            try:
                if self._is_active(tool, family):
                    return {Proxy.EITHER}
            except KernelError as error:  # matters only if no rules turn up elsewhere
                errors.append(error)
        if errors:
            raise errors[0]
        return set()

    def _is_active(self, tool: Tool, family: Family) -> bool:
        if not tool.has_table(family, "nat"):
            return False
        iptables = Iptables(tool, family, runner=self._runner)
        chains = iptables.read_chains("nat", ["PREROUTING", "OUTPUT", chain_names.SERVICES])
        services = chains.pop(chain_names.SERVICES, None)
        return bool(services) and any(map(_jumps_to_services, chains.values()))

    def has_services(self, family: Family) -> bool:
        """Return whether PREROUTING leads to a Service's rules in either backend's nat table."""
        for tool in self._tools:
            iptables = Iptables(tool, family, runner=self._runner)
            if not tool.has_table(family, "nat") or iptables.is_dormant("nat"):
                continue
            if _jumps_to_services(iptables.chain("nat", "PREROUTING") or ()):
                rules = iptables.chain("nat", chain_names.SERVICES) or ()
                if not all(rule.endswith(f"-j {chain_names.NODEPORTS}") for rule in rules):
                    return True
        return False

    def installed_services(self, family: Family) -> InstalledServices:
        """Read the Services from the dispatch chains of both backends."""
        return read_services(self._tools, family, self._runner)

    def has_loopback_guard(self) -> bool:
        """Return whether either backend has the loopback guard, which the kubelet writes too."""
        return any(map(has_guard, self._ipv4_filter_tables()))

    def update_loopback_guard(self) -> None:
        """Add any missing rules to the guard, in each backend that has onenth's part of it."""
        for iptables in self._ipv4_filter_tables():
            if iptables.chain("filter", INPUT_FIREWALL) is not None:
                write_guard(iptables)

    def _ipv4_filter_tables(self) -> Iterator[Iptables]:
        for tool in self._tools:
            if tool.has_table(Family.V4, "filter"):
                yield Iptables(tool, Family.V4, runner=self._runner)

    def leftovers(self, family: Family, proxies: Collection[Proxy]) -> Iterator[Leftover]:
        """Yield a ``Leftover`` for each backend in which ``proxies`` may have left rules.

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
        """Yield a ``Leftover`` that destroys all IP sets, or only those that no rule uses.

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
        has_ipvs = Proxy.KUBE_PROXY in proxies and bool(ipvs_set_names(family))
        if not has_ipvs and Proxy.EITHER not in proxies:
            return
        for tool in self._tools:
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
        tools = [tool for tool in self._tools if backend in {None, tool.backend.value}]
        results = [
            leftovers.clean_tables(tool, family, self._runner, dry_run=dry_run)
            for tool in tools
            for family in Family
        ]
        kept = [tool for tool in self._tools if tool not in tools]

        def sets(family: Family) -> Iterator[Leftover]:
            is_shared = any(self._has_rules(tool, family) for tool in kept)
            return self._leftover_sets(family, is_all=not is_shared, waits=True)

        for family in Family:
            unused = LeftoverList(functools.partial(sets, family))
            results.append(unused.clean(family.value, dry_run=dry_run))
        return results


def _jumps_to_services(rules: Iterable[str]) -> bool:
    return any(rule.endswith(f"-j {chain_names.SERVICES}") for rule in rules)
