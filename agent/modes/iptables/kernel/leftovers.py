"""Remove onenth's or kube-proxy's iptables rules after a mode switch, or for ``onenth cleanup``."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from agent import logs
from agent.errors import ParseError, ReadError, RestoreError, UnsupportedFamilyError
from agent.modes.iptables.kernel.iptables import BATCH_SIZES, Iptables
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.sync.kernel_interface import restore_input
from agent.modes.iptables.sync.removal import (
    cleanup_transactions,
    exclude_forward_chain,
    exclude_referenced_chains,
    foreign_jumps,
    ipvs_removal,
)
from agent.modes.iptables.sync.update_writer import UpdateWriter
from agent.modes.iptables.syntax.save_parser import parse_save
from agent.sync.size_limit import SizeLimit
from agent.sync.takeover import CleanupResult
from agent.text import pluralize

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from agent.kernel.subprocess_runner import Runner
    from agent.modes.iptables.kernel.backend_choice import Tool
    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.state.model import Family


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
        ReadError: The rules can't be read.
        ParseError: The rules can't be parsed.
        RestoreError: A transaction failed.
    """
    text = iptables.save_all()
    saved = parse_save(text)

    # The ``exclude_*`` functions remove chains from ``saved``, so that the cleanup skips them.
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

    writer = _writer(iptables)
    for transaction in cleanup_transactions(saved):
        writer.write(transaction)


def _writer(iptables: Iptables) -> UpdateWriter:
    limit = SizeLimit(BATCH_SIZES[iptables.tool.backend])
    return UpdateWriter(iptables.restore, iptables.chains, limit)


def remove_ipvs_chains(iptables: Iptables) -> None:
    """Remove only the chains and rules that are specific to kube-proxy's IPVS mode.

    Raises the same exceptions as ``remove_replaced_rules``.
    """
    try:
        saved = parse_save(iptables.save_all())
    except UnsupportedFamilyError:
        return
    if transaction := ipvs_removal(saved):
        iptables.restore(restore_input(transaction))


def clean_tables(tool: Tool, family: Family, runner: Runner, *, dry_run: bool) -> CleanupResult:
    """Remove onenth's and kube-proxy's rules from one backend and IP family.

    Read and write failures are reported in the result's ``problems``, as are chains that have to
    stay because another program jumps to them. ``dry_run`` only reports what would be removed.

    Raises:
        HostError: A privilege is missing.
    """
    where = f"{tool.backend.value} {family.value}"
    try:
        saved = parse_save(tool.save(family, runner))
    except UnsupportedFamilyError:
        return CleanupResult(where)
    except (ReadError, ParseError) as error:
        return CleanupResult(where, problems=(str(error),))

    kept = exclude_referenced_chains(saved)
    problems = _describe_jumps(kept, "keeps its rules until the next reboot")
    problems += _describe_jumps(foreign_jumps(saved), "is emptied but not deleted")

    writer = _writer(Iptables(tool, family, runner=runner))
    verbs: Counter[str] = Counter()
    for transaction in cleanup_transactions(saved):
        try:
            if not dry_run:
                writer.write(transaction)
        except RestoreError as error:
            problems.append(str(error))
            break  # later transactions would try to delete chains that we just failed to empty
        verbs.update(line[:2] for update in transaction for line in update.lines)

    summary = f"{pluralize(verbs['-X'], 'chain')} and {pluralize(verbs['-D'], 'jump')}"
    return CleanupResult(
        where=where,
        items=(summary,) if verbs else (),
        problems=tuple(problems),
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
