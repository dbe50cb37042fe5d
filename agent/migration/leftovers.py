"""List the leftovers on this node.

The ``run``, ``verify`` and ``cleanup`` commands all share this list. It covers the rules of
onenth's unused proxy modes, kube-proxy's nftables table, and kube-proxy's IPVS state.

The agent uses the failover table in every mode, so that only becomes a leftover once kube-proxy has
replaced the agent, or failover is turned off. ``explain --connect`` leaves its ``onenth-trace``
table on purpose, until a full cleanup or a rollback.

The ``list_*`` functions return a lazy ``LeftoverList``, which reads the kernel on each use.
"""

import functools
from collections.abc import Collection, Iterator

from agent.addresses import Family
from agent.linux import nftables_netlink
from agent.linux.subprocess_runner import Runner
from agent.migration import ipvs
from agent.migration.kube_proxy_process import detect_kube_proxy, kube_proxy_is_running
from agent.modes import installed_rules
from agent.proxy.config.settings import Config
from agent.proxy.state.model import TRACE_TABLE, Proxy
from agent.proxy.sync.takeover import Leftover, LeftoverList


def list_leftovers(config: Config, family: Family, runner: Runner) -> LeftoverList:
    """List what an agent running in ``config.mode`` should remove once its own rules are in place.

    When these leftovers are removed, IPVS virtual servers that still have connections are kept.
    """
    modes = installed_rules(runner)

    def read() -> Iterator[Leftover]:
        yield from ipvs.interface_leftovers(family, keep_connections=True)
        for rules in modes:
            keeps_own = rules.mode == config.mode
            yield from rules.leftovers(family, {Proxy.KUBE_PROXY} if keeps_own else set(Proxy))
        yield from ipvs.set_leftovers(family)
        # 0.2.0's trace table has a chain whose name keeps nft 1.1.6 from loading a saved ruleset.
        has_trace_table = nftables_netlink.has_table(family, TRACE_TABLE)
        if has_trace_table and nftables_netlink.existing_chains(family, TRACE_TABLE, ["tunnel"]):
            delete = functools.partial(nftables_netlink.delete_table, family, TRACE_TABLE)
            yield Leftover(f"nftables table {family.nft_name} {TRACE_TABLE}", delete)

    return LeftoverList(read)


def list_unused(family: Family, runner: Runner, proxies: Collection[Proxy]) -> LeftoverList:
    """List the rules of the given proxies in all modes, plus the remains of IPVS mode.

    Unlike with ``list_leftovers``, removal doesn't wait for IPVS connections to finish.
    """
    modes = installed_rules(runner)

    def read() -> Iterator[Leftover]:
        yield from ipvs.interface_leftovers(family, keep_connections=False)
        for rules in modes:
            yield from rules.leftovers(family, proxies)
        yield from ipvs.set_leftovers(family)

    return LeftoverList(read)


def list_own_table(family: Family, name: str, *, only_unused: bool = False) -> LeftoverList:
    """List one of our mode-independent nftables tables, such as the failover table, if it exists.

    With ``only_unused``, the table is listed only if kube-proxy is running in place of the agent. A
    stopped agent isn't enough, because it may just be restarting and still need the table.
    """
    delete = functools.partial(nftables_netlink.delete_table, family, name)

    def read() -> Iterator[Leftover]:
        exists = nftables_netlink.has_table(family, name)
        if exists and (not only_unused or kube_proxy_is_running()):
            yield Leftover(f"nftables table {family.nft_name} {name}", delete)

    return LeftoverList(read)


def unused_proxies(runner: Runner) -> set[Proxy]:
    """Return the proxies whose rules ``onenth cleanup --leftovers`` removes.

    onenth's rules are only removed if another proxy is definitely serving the node. The same goes
    for iptables-mode rules. onenth and kube-proxy write identical iptables rules, so their owner is
    unknown, and is represented by ``Proxy.EITHER``.

    Raises:
        HostError: A privilege is missing.
        KernelError: The rules can't be read, so there is no telling which are in use.
    """
    kube_proxy = detect_kube_proxy()
    modes = {
        proxy: rules.mode
        for rules in installed_rules(runner)
        for proxy in rules.proxies(tuple(Family))
    }

    # If kube-proxy is running, we assume that it has replaced onenth, and rank onenth's rules last.
    # Among the remaining rules, those that match kube-proxy's current mode rank first.
    def rank(proxy: Proxy) -> tuple[int, ...]:
        is_replaced = kube_proxy.is_running and proxy is Proxy.ONENTH
        return is_replaced, modes[proxy] != kube_proxy.mode, list(Proxy).index(proxy)

    in_use = min(modes, key=rank, default=None)

    if in_use is None or (in_use is Proxy.KUBE_PROXY and not kube_proxy.is_running):
        return {Proxy.KUBE_PROXY}
    unused = set(Proxy) - {in_use}
    if not kube_proxy.is_running and in_use is Proxy.ONENTH:
        # onenth's nftables table exists, but the agent may have since switched to iptables mode.
        # Any iptables rules could therefore be the ones in use, so keep them too.
        return unused - (modes.keys() & {Proxy.EITHER})
    if kube_proxy.is_running and kube_proxy.mode != modes[in_use]:
        # kube-proxy is running, but its mode is unknown or doesn't match the rules that we found.
        # Keep all rules that could be kube-proxy's.
        return unused - (modes.keys() - {Proxy.ONENTH})
    return unused
