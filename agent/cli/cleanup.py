"""``onenth cleanup``: remove the rules that onenth or kube-proxy created, in any proxy mode."""

from collections.abc import Sequence

import click

from agent.cli.common import EXIT_HOST_ERROR, EXIT_RUNTIME_ERROR, Failure, Seconds, print_notes
from agent.errors import HostError, KernelError
from agent.migration import rollback
from agent.migration.cleanup import clean
from agent.migration.kube_proxy_process import DEFAULT_METRICS_PORT, kube_proxy_is_running
from agent.migration.probe_leftovers import list_temporary_veths
from agent.migration.wsl_guard import unblock_wsl_loopback
from agent.proxy.sync.takeover import CleanupResult
from agent.report.status.agent_socket import agent_is_running
from agent.text import wrap_paragraph


@click.command
@click.option(
    "--dry-run", is_flag=True, help="Show what would be removed without changing anything."
)
@click.option(
    "--backend",
    type=click.Choice(["legacy", "nft"]),
    help="Remove only the rules in this iptables backend. [default: both]",
)
@click.option(
    "--leftovers",
    is_flag=True,
    help="Remove only what was left behind by a proxy mode that is no longer in use.",
)
@click.option(
    "--keep-kube-proxy",
    is_flag=True,
    help="Roll back: wait until a running kube-proxy has synced, then remove only onenth's rules.",
)
@click.option(
    "--kube-proxy-metrics-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    default=DEFAULT_METRICS_PORT,
    show_default=True,
    help="The port of kube-proxy's metricsBindAddress.",
)
@click.option(
    "--timeout",
    type=Seconds(0),
    default="30s",
    show_default=True,
    help="How long --keep-kube-proxy waits for kube-proxy.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Remove the rules even if a proxy is running, and don't wait for kube-proxy.",
)
def cleanup(
    *,
    dry_run: bool,
    backend: str | None,
    leftovers: bool,
    keep_kube_proxy: bool,
    kube_proxy_metrics_port: int,
    timeout: float,
    force: bool,
) -> None:
    """Remove onenth's and kube-proxy's rules from this node.

    This covers both IP families, both iptables backends, all kube-proxy modes, and the
    onenth-failover and onenth-trace tables. Other programs' rules are left alone. Established
    connections survive only if another NAT chain, such as the CNI plugin's, remains on the node.

    The rules that protect 127.0.0.1 from other hosts are kept: the KUBE-FIREWALL chain, which the
    kubelet uses too, and nftables mode's onenth-loopback table while route_localnet is on.

    If kube-proxy is running, --keep-kube-proxy is implied, unless you use --backend or --force.

    The exit status is 1 if something could not be removed, and 3 if a required privilege is
    missing.

    \b
    Example: onenth cleanup --dry-run
    """
    if keep_kube_proxy and (backend or leftovers):
        raise click.UsageError("--keep-kube-proxy can't be combined with --backend or --leftovers")
    if not dry_run:
        unblock_wsl_loopback()
    # A killed probe's interface is of no use to anyone, so remove it even if the rules must stay.
    veths = list_temporary_veths().clean("probes", dry_run=dry_run)
    if veths.items or veths.problems:
        _print_results([veths], dry_run=dry_run)

    may_remove_active_rules = not (leftovers or keep_kube_proxy)
    if may_remove_active_rules and not force and agent_is_running():
        problem = (
            "an agent is running on this node. Services would be down until it restores its rules,"
            " which it does immediately. Stop the agent first, or use --force"
        )
        if not dry_run:
            raise Failure(problem, EXIT_RUNTIME_ERROR)
        print_notes(f"Note: {problem}")
    spares_kube_proxy = may_remove_active_rules and not (force or backend)
    if spares_kube_proxy and kube_proxy_is_running(kube_proxy_metrics_port):
        print_notes("kube-proxy seems to be running, so its rules are kept unless you use --force")
        keep_kube_proxy = True

    try:
        if keep_kube_proxy:
            results = _roll_back(kube_proxy_metrics_port, timeout, force=force, dry_run=dry_run)
        else:
            results = clean(backend, dry_run=dry_run, only_leftovers=leftovers)
    except HostError as error:
        raise Failure(str(error), EXIT_HOST_ERROR) from error
    except KernelError as error:
        raise Failure(f"cannot remove the rules: {error}", EXIT_RUNTIME_ERROR) from error
    _print_results(results, dry_run=dry_run)


def _roll_back(
    metrics_port: int, timeout: float, *, force: bool, dry_run: bool
) -> list[CleanupResult]:
    """Wait for kube-proxy to sync (unless ``force`` is set), then remove only onenth's rules."""
    if force:
        return rollback.remove_onenth_rules(None, dry_run=dry_run)
    try:
        mode = rollback.wait_for_kube_proxy(
            metrics_port, timeout, report=lambda reason: print_notes(f"waiting: {reason}")
        )
    except rollback.KubeProxyNotReadyError as error:
        raise Failure(
            f"nothing was removed, because Services may still depend on onenth's rules: {error}."
            " Stop the agent, start or restart kube-proxy, and check its log. If it serves metrics"
            " on another port, set --kube-proxy-metrics-port",
            EXIT_RUNTIME_ERROR,
        ) from error
    print_notes(f"kube-proxy has synced in {mode} mode")
    return rollback.remove_onenth_rules(mode, dry_run=dry_run)


def _print_results(results: Sequence[CleanupResult], *, dry_run: bool) -> None:
    """Print what was removed and what was kept. Raise Failure if any removal failed."""
    verb = "would remove" if dry_run else "removed"
    lines = [
        f"{result.where}: {verb} {', '.join(result.items)}" for result in results if result.items
    ]
    problems = [f"{result.where}: {problem}" for result in results for problem in result.problems]
    if not (lines or problems):
        lines = ["nothing to remove"]
    if places := ", ".join(result.where for result in results if result.keeps_firewall):
        lines.append(
            f"kept KUBE-FIREWALL ({places}): the kubelet uses it too, and it protects 127.0.0.1"
            " while route_localnet is on"
        )
    lines += [
        f"kept {result.kept_guard}: it protects 127.0.0.1 while route_localnet is on"
        for result in results
        if result.kept_guard
    ]

    for line in lines:
        click.echo("\n".join(wrap_paragraph(line, 0, 2)))
    if problems:
        raise Failure(
            "\n".join(["not everything could be removed:", *problems]), EXIT_RUNTIME_ERROR
        )
