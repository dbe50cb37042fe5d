"""``onenth init``: write the kernel settings without starting the agent.

The agent writes them itself at startup, so this is for nodes where it isn't allowed to. It is the
equivalent of kube-proxy's ``--init-only``.
"""

import contextlib

import click

from agent.addresses import Family
from agent.cli.common import EXIT_RUNTIME_ERROR, Failure, print_notes
from agent.cli.node_settings import resolve_node_config
from agent.errors import KernelError
from agent.linux.subprocess_runner import SubprocessRunner
from agent.migration.kube_proxy_wait import belongs_to_kube_proxy
from agent.modes import configured_mode
from agent.proxy.config.click_options import SETTINGS
from agent.proxy.config.grouped_help import GroupedHelpCommand
from agent.proxy.config.loader import LoadedConfig, settings_options
from agent.proxy.prepare_node import prepare_node


@click.command(cls=GroupedHelpCommand)
@settings_options(
    *("mode", "iptables.backend", "iptables.localhostNodePorts", "nodePortAddresses"),
    *(key for key in SETTINGS if key.startswith("conntrack.")),
)
@click.option("--strict", is_flag=True, help="Exit with status 1 if a setting cannot be written.")
def init(*, loaded: LoadedConfig, strict: bool) -> None:
    """Write the kernel settings without starting the agent.

    If the agent may not write them, run this as root on the node or in a privileged container, with
    the agent's configuration. It sets the conntrack limits and timeouts, and route_localnet for
    node ports on 127.0.0.1. Nothing is written while the node belongs to a running kube-proxy.

    \b
    Example: onenth init --config /etc/onenth/config.yaml
    """
    refused = write_kernel_settings(resolve_node_config(loaded))
    if refused and strict:
        remedy = "run this as root on the node, or in a privileged container"
        raise Failure(f"cannot write {', '.join(refused)}; {remedy}", EXIT_RUNTIME_ERROR)


def write_kernel_settings(loaded: LoadedConfig) -> list[str]:
    """Write the settings, print each outcome, and return the names of any that failed."""
    print_notes(*(f"ignored: {note}" for note in loaded.ignored))
    config = loaded.config
    with contextlib.suppress(KernelError):  # a missing privilege is reported for each setting
        if belongs_to_kube_proxy(config):
            print_notes("kube-proxy is running, so the kernel settings were left alone")
            return []

    mode = configured_mode(config, SubprocessRunner())
    outcomes = prepare_node(config, mode, tuple(Family))
    for outcome in outcomes:
        note = f": {outcome.reason}" if outcome.reason else ""
        before = "unknown" if outcome.before is None else outcome.before
        click.echo(f"{outcome.name}: wanted {outcome.wanted}, was {before}, {outcome.result}{note}")
    return [outcome.name for outcome in outcomes if outcome.result == "refused"]
