"""Implements ``onenth cleanup``, which removes onenth's and kube-proxy's rules in every mode."""

import contextlib
from collections.abc import Iterable, Sequence

from agent.addresses import Family
from agent.errors import KernelError, PrivilegeError, ToolMissingError
from agent.linux.nftables_netlink import has_table
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import routes_localnet
from agent.migration.leftovers import list_own_table, list_unused, unused_proxies
from agent.modes import all_modes, installed_rules
from agent.proxy.config.click_options import default_config
from agent.proxy.installed_rules import InstalledRules
from agent.proxy.mode import ProxyMode
from agent.proxy.state.model import (
    FAILOVER_TABLE,
    LOOPBACK_TABLE,
    NFTABLES_MODE_TABLE,
    TRACE_TABLE,
    Proxy,
)
from agent.proxy.sync.takeover import CleanupResult


def clean(
    backend: str | None, *, dry_run: bool, only_leftovers: bool = False
) -> list[CleanupResult]:
    """Remove proxy rules from this node, and report what was removed, what remains and why.

    Args:
        backend: Clean only this iptables backend (``legacy`` or ``nft``). None cleans everything.
        dry_run: Only report what would be removed.
        only_leftovers: Remove only the rules of proxies that are no longer in use.

    Raises:
        HostError: A privilege is missing, or neither iptables nor nft is installed.
        KernelError: With ``only_leftovers``, the rules in use can't be identified.
    """
    runner = SubprocessRunner()
    _require_any_programs(all_modes(default_config(), runner))

    results: list[CleanupResult] = []
    if not only_leftovers:
        results += _clean_modes(installed_rules(runner), backend, dry_run=dry_run)
    if backend is None:
        proxies = unused_proxies(runner) if only_leftovers else {Proxy.KUBE_PROXY}
        for family in Family:
            lists = [list_unused(family, runner, proxies)]
            lists.append(list_own_table(family, FAILOVER_TABLE, only_unused=only_leftovers))
            if not only_leftovers:
                lists.append(list_own_table(family, TRACE_TABLE))
            results += [leftovers.clean(family.value, dry_run=dry_run) for leftovers in lists]
        if not only_leftovers:
            results.append(find_kept_guard(dry_run=dry_run))
    return merge_results(results)


def _clean_modes(
    modes: Sequence[InstalledRules], backend: str | None, *, dry_run: bool
) -> list[CleanupResult]:
    """Remove each mode's rules. Raise PrivilegeError only if nothing at all can be cleaned.

    Only iptables-legacy needs CAP_NET_RAW, and its absence must not keep nftables tables in place.
    """
    results: list[CleanupResult] = []
    denials = []
    for rules in modes:
        try:
            results += rules.cleanup(backend=backend, dry_run=dry_run)
        except PrivilegeError as error:
            denials.append(error)
            results.append(CleanupResult(rules.mode, problems=(str(error),)))
    if denials and (backend or len(denials) == len(modes)):
        raise denials[0]
    return results


def _require_any_programs(modes: Iterable[ProxyMode]) -> None:
    """Raise ToolMissingError if neither iptables nor nft is installed."""
    errors = []
    for mode in modes:
        try:
            mode.require_programs()
        except ToolMissingError as error:
            errors.append(error)
        else:
            return
    raise errors[0]


def find_kept_guard(*, dry_run: bool) -> CleanupResult:
    """Report nftables mode's loopback table, if it outlasts onenth's other tables."""
    # Deleting the main table writes the loopback table. A dry run does neither.
    tables = [LOOPBACK_TABLE, NFTABLES_MODE_TABLE] if dry_run else [LOOPBACK_TABLE]
    with contextlib.suppress(KernelError):  # the removals have already reported the failure
        if routes_localnet() and any(has_table(Family.V4, table) for table in tables):
            return CleanupResult(Family.V4.value, kept_guard=f"nftables table ip {LOOPBACK_TABLE}")
    return CleanupResult(Family.V4.value)


def merge_results(results: Iterable[CleanupResult]) -> list[CleanupResult]:
    """Merge the results for the same location (``where``), and drop the empty ones."""
    merged: dict[str, CleanupResult] = {}
    for result in results:
        before = merged.get(result.where, CleanupResult(result.where))
        merged[result.where] = CleanupResult(
            where=result.where,
            items=tuple(sorted(before.items + result.items)),
            problems=before.problems + result.problems,
            keeps_firewall=before.keeps_firewall or result.keeps_firewall,
            kept_guard=before.kept_guard or result.kept_guard,
        )
    return [result for result in merged.values() if result != CleanupResult(result.where)]
