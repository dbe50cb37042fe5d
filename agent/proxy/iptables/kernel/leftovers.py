"""Remove onenth's or kube-proxy's iptables rules after a mode switch, or for ``onenth cleanup``."""

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import starmap

from agent import logs
from agent.addresses import Family
from agent.errors import (
    KernelError,
    ParseError,
    PrivilegeError,
    UnsupportedFamilyError,
)
from agent.linux.interface_addresses import has_interface
from agent.linux.subprocess_runner import Runner
from agent.proxy.iptables.kernel.backend_choice import Tool
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.dispatch import ChainId
from agent.proxy.iptables.rules.service_chains import DispatchChain
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from agent.proxy.iptables.sync.planner import flush_operations
from agent.proxy.iptables.sync.removal import (
    IPVS_CHAINS,
    IPVS_FILTER,
    cleanup_updates,
    delete_chains,
    exclude_chain,
    exclude_forward_chain,
    exclude_referenced_chains,
    foreign_jumps,
    ipvs_removal,
    is_services_chain,
)
from agent.proxy.iptables.syntax.save_parser import SavedRules, parse_save
from agent.proxy.node_addresses import IPVS_INTERFACE
from agent.proxy.sync.takeover import CleanupResult
from agent.proxy.sync.transactions import TransactionWriter
from agent.text import pluralize


def has_service_chains(chains: Collection[str]) -> bool:
    """Return whether a nat table's ``chains`` include KUBE-SERVICES or any per-Service chain.

    An interrupted cleanup can leave per-Service chains behind after KUBE-SERVICES is gone.
    """
    return chain_names.SERVICES in chains or any(map(chain_names.is_service_chain, chains))


def remove_replaced_rules(iptables: Iptables) -> None:
    """Remove the proxy's iptables rules once another proxy mode has taken over.

    KUBE-FORWARD is kept if the firewall drops forwarded packets by default, because pod traffic may
    depend on its ACCEPT rules. Service-independent chains such as KUBE-MARK-MASQ are kept if
    another program jumps to them. A warning is logged for each chain that is kept.

    Raises:
        KernelError: The rules can't be read, or a transaction failed.
        ParseError: The rules can't be parsed.
    """
    _remove_services(iptables)
    text = iptables.save_all()
    saved = parse_save(text)

    # The ``exclude_*`` functions remove chains from ``saved``, so that the cleanup skips them.
    _exclude_ipvs_filter(saved)
    if exclude_forward_chain(saved.get("filter", {}), drops_by_policy="\n:FORWARD DROP " in text):
        logs.get().warning(
            "chain KUBE-FORWARD kept, iptables drops forwarded packets",
            family=iptables.family.value,
            remedy="allow pod traffic in the FORWARD chain before a reboot removes KUBE-FORWARD",
        )
    for (_, chain), rules in exclude_referenced_chains(saved).items():
        logs.get().warning(
            "chain kept until the next reboot, another program jumps to it",
            family=iptables.family.value,
            chain=chain,
            rule=rules[0],
            remedy="configure that program to use its own chain; for host ports, remove"
            " externalSetMarkChain from the portmap CNI plugin and recreate the pods",
        )

    for update in cleanup_updates(saved):
        iptables.restore(update.text())


def _remove_services(iptables: Iptables) -> int:
    """Empty the dispatch chains and delete the chains below them, without reading any rules.

    Returns the number of deleted chains. Those that another program jumps to are only emptied.
    """
    writer = TransactionWriter(iptables.batch_characters)

    def commit(updates: list[TableUpdate]) -> None:
        iptables.restore(TableUpdate.join(updates).text())

    deleted = 0
    for table in ("nat", "filter"):
        has_table = iptables.tool.has_table(iptables.family, table)
        existing = iptables.chains(table) if has_table else set()
        roots = existing & {place.chain for place in DispatchChain if place.table == table}
        writer.write(flush_operations(table, roots), commit)
        chains = sorted(chain for chain in existing if is_services_chain(table, chain))
        deleted += len(chains) - len(delete_chains(writer, commit, table, chains))
    return deleted


def remove_ipvs_chains(iptables: Iptables) -> None:
    """Remove only the chains and rules that are specific to kube-proxy's IPVS mode.

    Raises the same exceptions as ``remove_replaced_rules``.
    """
    if has_interface(IPVS_INTERFACE) and _has_only_ipvs_filter(iptables):
        return  # the interface can stay for days, so don't dump all rules in each sync period
    try:
        saved = parse_save(iptables.save_all())
    except UnsupportedFamilyError:
        return
    _exclude_ipvs_filter(saved)
    for update in ipvs_removal(saved):
        iptables.restore(update.text())


def _has_only_ipvs_filter(iptables: Iptables) -> bool:
    """Return whether IPVS mode's other chains are gone. The filter table's go last."""
    has_table = iptables.tool.has_table(iptables.family, "filter")
    chains = iptables.chains("filter") if has_table else set()
    return chains.intersection(IPVS_CHAINS["filter"]) <= {IPVS_FILTER}


def _exclude_ipvs_filter(saved: SavedRules) -> None:
    """While Service IPs are local addresses, keep the chain that hides the node's own servers."""
    if "filter" in saved and has_interface(IPVS_INTERFACE):
        exclude_chain(saved["filter"], IPVS_FILTER, source="INPUT")


def clean_tables(tool: Tool, family: Family, runner: Runner, *, dry_run: bool) -> CleanupResult:
    """Remove onenth's and kube-proxy's rules from one backend and IP family.

    Read and write failures are reported in the result's ``problems``, as are chains that have to
    stay because another program jumps to them. ``dry_run`` only reports what would be removed.

    Raises:
        HostError: A privilege is missing.
    """
    where = f"{tool.backend.value} {family.value}"
    saved: SavedRules = {}
    problems = []
    try:
        saved = parse_save(tool.save(family, runner))
    except UnsupportedFamilyError:
        return CleanupResult(where)
    except PrivilegeError:
        raise
    except (KernelError, ParseError) as error:
        problems.append(str(error))

    kept = exclude_referenced_chains(saved)
    referenced = foreign_jumps(saved)
    problems += _describe_jumps(kept, "keeps its rules until the next reboot")
    problems += _describe_jumps(referenced, "is emptied but not deleted")

    iptables = Iptables(tool, family, runner=runner)
    verbs: Counter[str] = Counter()
    try:
        if dry_run:
            chains = {(table, chain) for table in saved for chain in saved[table]}
            verbs["-X"] = sum(starmap(is_services_chain, chains - referenced.keys()))
        else:
            verbs["-X"] = _remove_services(iptables)
        for update in cleanup_updates(saved):
            if not dry_run:
                iptables.restore(update.text())
            verbs.update(line[:2] for line in update.lines)
    except PrivilegeError:
        raise
    except KernelError as error:
        problems.append(str(error))

    summary = f"{pluralize(verbs['-X'], 'chain')} and {pluralize(verbs['-D'], 'jump')}"
    return CleanupResult(
        where=where,
        items=(summary,) if verbs.total() else (),
        problems=tuple(dict.fromkeys(problems)),
        keeps_firewall=chain_names.KUBELET_FIREWALL in saved.get("filter", {}),
    )


def _describe_jumps(jumps: Mapping[ChainId, list[str]], state: str) -> list[str]:
    """Return a message for each rule of another program that keeps us from deleting a chain.

    ``state`` says what happens to the chain instead, such as "is emptied but not deleted".
    """
    return [
        f"{chain} in table {table} {state}, because another program's rule jumps to it:"
        f" {rule!r}. Delete that rule and run the command again"
        for (table, chain), rules in jumps.items()
        for rule in rules
    ]
