"""``onenth run``: start the agent, or handle a one-shot kube-proxy flag such as ``--cleanup``."""

import sys
from pathlib import Path

import click
import yaml

from agent import logs
from agent.cli.cleanup import cleanup as cleanup_command
from agent.cli.common import (
    EXIT_HOST_ERROR,
    EXIT_RUNTIME_ERROR,
    Failure,
    print_notes,
    print_version,
)
from agent.cli.init import write_kernel_settings
from agent.cli.node_settings import resolve_node_config
from agent.daemon import agent
from agent.errors import HostError, KernelError
from agent.proxy.config.grouped_help import GroupedHelpCommand
from agent.proxy.config.kube_proxy_flags import ACTION_FLAGS
from agent.proxy.config.loader import LoadedConfig, settings_options


@click.command(cls=GroupedHelpCommand, params=list(ACTION_FLAGS))
@settings_options()
def run(
    *,
    loaded: LoadedConfig,
    cleanup: bool,
    init_only: bool,
    version: str,
    write_config_to: Path | None,
) -> None:
    """Run the agent.

    SIGTERM and SIGINT stop the agent and leave its rules in place. SIGUSR1 logs its status.

    The --config file is checked every second. If the configuration has changed, the agent exits
    with status 1 so that its supervisor restarts it. If the new file is invalid, it is logged and
    ignored.

    All other kube-proxy flags are accepted for compatibility, and logged as having no effect.

    \b
    Example: onenth run --kubeconfig /etc/kubernetes/admin.conf --node-name node-1
    Example: onenth run --manifests ./manifests --node-name node-1
    """
    # As in kube-proxy, --version takes an optional value. A true value or "raw" prints the version
    # and exits, whereas --version=vX.Y.Z starts the agent normally.
    if version.lower() in {"true", "t", "1", "raw"}:
        print_version("onenth")
    elif write_config_to:
        _write_config(resolve_node_config(loaded), write_config_to)
    elif cleanup:
        click.get_current_context().invoke(cleanup_command)
    elif init_only:
        write_kernel_settings(resolve_node_config(loaded))
    else:
        _run_agent(loaded)


def _write_config(loaded: LoadedConfig, file: Path) -> None:
    print_notes(*(f"ignored: {note}" for note in loaded.ignored))
    try:
        file.write_text(yaml.safe_dump(loaded.as_file(), sort_keys=False), "utf-8")
    except OSError as error:
        raise Failure(f"cannot write {file}: {error.strerror}", EXIT_RUNTIME_ERROR) from error


def _run_agent(loaded: LoadedConfig) -> None:
    logs.setup(loaded.config.logging.format, loaded.config.logging.verbosity)
    try:
        code = agent.run(loaded)
    except HostError as error:
        raise Failure(str(error), EXIT_HOST_ERROR) from error
    except KernelError as error:
        raise Failure(str(error), EXIT_RUNTIME_ERROR) from error
    sys.exit(code)
