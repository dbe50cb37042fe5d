"""Plan the removal of onenth's or kube-proxy's iptables rules, leaving all other rules intact.

The Services' rules go first, and can be removed by the names of their chains alone. The rest takes
a dump, because individual rules are deleted by passing their iptables-save text to ``-D``. If
another program's rule makes that fail, our remaining chains at least no longer translate anything.

A chain that another program jumps to can't be deleted, so it is only flushed, which turns the jump
into a no-op. ``exclude_referenced_chains`` can prevent the flush for chains that still work without
a running proxy, such as KUBE-MARK-MASQ.

The kubelet's chains (KUBE-IPTABLES-HINT, KUBE-KUBELET-CANARY, KUBE-FIREWALL) are left alone. So are
the jumps to KUBE-FIREWALL, even if a proxy added them. Removing the rules doesn't turn off the
``route_localnet`` sysctl, so KUBE-FIREWALL must still keep other hosts from reaching 127.0.0.0/8.
KUBE-FIREWALL-INPUT, the rest of that guard, stays for the same reason.
"""

import re
from collections.abc import Callable, Mapping, Sequence

from agent.errors import RestoreError
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.base_chains import BASE_CHAINS, CANARY_TABLES, JUMPS
from agent.proxy.iptables.rules.chain_names import DRY_RUN_CHAIN
from agent.proxy.iptables.rules.dispatch import ChainId
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from agent.proxy.iptables.sync.planner import deletion_operations, flush_operations
from agent.proxy.iptables.syntax.canonical import canonical
from agent.proxy.iptables.syntax.rule import comment, rule
from agent.proxy.iptables.syntax.save_parser import SavedRules
from agent.proxy.sync.quarantine import rejected_items
from agent.proxy.sync.transactions import TransactionWriter

_QUOTED = re.compile(r'"(?:[^"\\]|\\.)*"')
_TARGET = re.compile(r"(?:^| )-[jg] (\S+)")

#: Rejects new connections to unused ports of the Service IPs on ``kube-ipvs0``.
IPVS_FILTER = "KUBE-IPVS-FILTER"
#: Chains that only kube-proxy's IPVS mode creates, keyed by table.
IPVS_CHAINS = {
    "nat": ("KUBE-NODE-PORT", "KUBE-LOAD-BALANCER"),
    "filter": (
        "KUBE-NODE-PORT",
        "KUBE-SOURCE-RANGES-FIREWALL",
        IPVS_FILTER,
        "KUBE-IPVS-OUT-FILTER",
    ),
}
#: IPVS mode's jumps from built-in chains, as ``(table, built-in chain, rule)``. iptables mode also
#: jumps to KUBE-PROXY-FIREWALL, so the target alone doesn't show which mode added a jump.
_IPVS_JUMPS = {
    ("filter", source, canonical(rule(comment(text), to=chain)))
    for source, chain, text in (
        ("INPUT", "KUBE-NODE-PORT", "kubernetes health check rules"),
        ("INPUT", chain_names.PROXY_FIREWALL, "kube-proxy firewall rules"),
        ("FORWARD", chain_names.PROXY_FIREWALL, "kube-proxy firewall rules"),
        ("INPUT", IPVS_FILTER, "kubernetes ipvs access filter"),
        ("OUTPUT", "KUBE-IPVS-OUT-FILTER", "kubernetes ipvs access filter"),
    )
}
_JUMPS = {(jump.table, jump.source, canonical(jump.rule)) for jump in JUMPS} | _IPVS_JUMPS

#: Chains whose rules don't depend on Services, and so remain valid when no proxy is running.
_STATIC_CHAINS = (
    ("nat", chain_names.MARK_MASQ),
    ("nat", chain_names.POSTROUTING),
    ("filter", chain_names.FORWARD),
)
#: The start of a rule that has no matches except for comments.
_UNCONDITIONAL = re.compile(rf"(?:-m comment --comment (?:{_QUOTED.pattern}|[^\s\"]+) )*-[jg] ")


def is_proxy_chain(table: str, chain: str) -> bool:
    """Return whether onenth or kube-proxy creates a chain of this name."""
    if chain == chain_names.CANARY:
        return table in CANARY_TABLES
    if chain == DRY_RUN_CHAIN:
        return True
    if chain in BASE_CHAINS.get(table, ()) or chain in IPVS_CHAINS.get(table, ()):
        return True
    return is_services_chain(table, chain)


def is_services_chain(table: str, chain: str) -> bool:
    """Return whether a chain of this name is a branch of a dispatch chain, or a Service's own."""
    if chain_names.is_tree_chain(chain):
        return table in BASE_CHAINS
    return table == "nat" and chain_names.is_service_chain(chain)


def foreign_jumps(saved: SavedRules) -> dict[ChainId, list[str]]:
    """Find other programs' jumps to onenth's or kube-proxy's chains.

    The result maps each target's ``(table, chain)`` to the rules that jump to it, as ``-A`` lines.
    """
    jumps: dict[ChainId, list[str]] = {}
    for table, chains in saved.items():
        for chain, rules in chains.items():
            if is_proxy_chain(table, chain):
                continue
            for text in rules:
                target = _target(text)
                if (
                    target in chains
                    and is_proxy_chain(table, target)
                    and not _is_proxy_jump(table, chain, text)
                ):
                    jumps.setdefault((table, target), []).append(f"-A {chain} {text}")
    return jumps


def _target(text: str) -> str:
    """Return a rule's ``-j`` or ``-g`` target, or "". Works even on rules that we can't parse."""
    targets = _TARGET.findall(_QUOTED.sub("", text))
    return targets[-1] if targets else ""


def _is_proxy_jump(table: str, chain: str, text: str) -> bool:
    """Return whether a rule is one of the jumps that a proxy adds to the built-in chains."""
    return (table, chain, canonical(text)) in _JUMPS


def delete_chains(
    writer: TransactionWriter,
    commit: Callable[[list[TableUpdate]], None],
    table: str,
    chains: Sequence[str],
) -> dict[str, RestoreError]:
    """Empty ``chains`` and delete them. Map each one that another program jumps to, to its error.

    Raises:
        RestoreError: A transaction failed for any other reason.
    """
    writer.write(flush_operations(table, chains), commit)
    return rejected_items(
        chains, lambda some: writer.write(deletion_operations(table, some), commit)
    )


def cleanup_updates(saved: SavedRules) -> list[TableUpdate]:
    """Plan the removal of the jumps and root chains in ``saved``, once the Services' are gone."""
    referenced = foreign_jumps(saved).keys()
    updates = []
    for table, chains in saved.items():
        update = TableUpdate(table)
        for chain, rules in chains.items():
            jumps = [text for text in rules if _is_proxy_jump(table, chain, text)]
            update.lines += [f"-D {chain} {text}" for text in jumps]
        for chain in sorted(chains):
            if (table, chain) in referenced:
                update.chains[chain] = ()
            elif is_proxy_chain(table, chain) and not is_services_chain(table, chain):
                update.delete(chain)
        updates.append(update)
    return [update for update in updates if update]


def exclude_referenced_chains(
    saved: SavedRules,
) -> dict[ChainId, list[str]]:
    """Protect Service-independent chains from cleanup if another program jumps to them.

    The chains are removed from ``saved``, so that the cleanup plan doesn't include them.

    For example, the portmap CNI plugin can jump to KUBE-MARK-MASQ for host ports. That chain only
    sets a mark, so KUBE-POSTROUTING, which masquerades the marked packets, is preserved with it.

    Returns:
        Each preserved chain that another program jumps to, with the ``-A`` lines of those jumps.
    """
    jumps = foreign_jumps(saved)
    preserved = {chain: jumps[chain] for chain in _STATIC_CHAINS if chain in jumps}
    for table, chain in preserved:
        del saved[table][chain]

    if ("nat", chain_names.MARK_MASQ) in preserved:
        exclude_chain(saved["nat"], chain_names.POSTROUTING, source="POSTROUTING")
    return preserved


def exclude_chain(chains: dict[str, list[str]], name: str, *, source: str) -> None:
    """Protect a chain and the jumps to it from cleanup, by removing them from ``chains``."""
    chains.pop(name, None)
    chains[source] = [text for text in chains.get(source, ()) if _target(text) != name]


def exclude_forward_chain(chains: dict[str, list[str]], *, drops_by_policy: bool) -> bool:
    """Protect KUBE-FORWARD from cleanup if nftables mode still needs it.

    KUBE-FORWARD accepts forwarded Service traffic. If iptables drops forwarded packets by default,
    nftables mode needs that chain too: an accept verdict in onenth's own nftables table can't
    override a drop in the iptables filter table.

    Args:
        chains: The filter table's rules by chain. To protect KUBE-FORWARD, the chain and the jump
            to it are removed from this dict.
        drops_by_policy: Whether the FORWARD chain's policy is DROP.

    Returns:
        Whether KUBE-FORWARD is needed and has rules to preserve.
    """
    is_needed = drops_by_policy or _drops_by_default(chains, "FORWARD")
    if not is_needed or not chains.get(chain_names.FORWARD):
        return False
    exclude_chain(chains, chain_names.FORWARD, source="FORWARD")
    return True


def _drops_by_default(chains: Mapping[str, list[str]], target: str) -> bool:
    """Return whether ``target`` is DROP or REJECT, or reaches one through unconditional rules."""
    if target in {"DROP", "REJECT"}:
        return True
    for text in chains.get(target, ()):
        if _UNCONDITIONAL.match(text) and _drops_by_default(chains, _target(text)):
            return True
    return False


def ipvs_removal(saved: SavedRules) -> list[TableUpdate]:
    """Return the updates that remove only the rules and chains specific to kube-proxy's IPVS mode.

    A chain that another program jumps to is flushed instead of deleted.
    """
    referenced = foreign_jumps(saved).keys()
    updates = []
    for table, chains in IPVS_CHAINS.items():
        update = TableUpdate(table)
        present = saved.get(table, {})
        for chain, rules in present.items():
            is_shared = chain in BASE_CHAINS[table]
            update.lines += [
                f"-D {chain} {text}"
                for text in rules
                if (table, chain, canonical(text)) in _IPVS_JUMPS
                or (is_shared and ("--match-set KUBE-" in text or _target(text) in chains))
            ]
        for chain in chains:
            if (table, chain) not in referenced:
                if chain in present:
                    update.delete(chain)
            elif present[chain]:
                update.chains[chain] = ()
        updates.append(update)
    return [update for update in updates if update]
