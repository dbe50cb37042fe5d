"""Choose the proxy mode to use when the configuration asks for kube-proxy's ipvs mode.

onenth has no ipvs mode. It uses nftables mode if the node supports it, and iptables mode otherwise.
The agent and the CLI share this check so that they make the same choice.
"""

import dataclasses

from agent import logs
from agent.errors import KernelError
from agent.linux.capabilities import has_net_admin
from agent.linux.subprocess_runner import SubprocessRunner
from agent.modes import configured_mode
from agent.proxy.config.loader import LoadedConfig


def choose_mode(loaded: LoadedConfig) -> LoadedConfig:
    """Switch a ``mode: ipvs`` configuration to iptables mode if nftables doesn't work here.

    The result carries a warning if the mode was switched, or if a missing privilege or a transient
    error prevents the test. A configuration for any other mode is returned unchanged.

    Raises:
        click.UsageError: The fallback is needed, but a setting isn't supported in iptables mode.
    """
    if loaded.fallback is None:
        return loaded

    mode = configured_mode(loaded.config, SubprocessRunner())
    try:
        mode.require_programs()
        if not has_net_admin():  # the check below would fail even on a node that supports nftables
            return _with_warning(
                loaded,
                f"cannot check without the NET_ADMIN capability whether this node supports"
                f" {mode.name} mode, which replaces ipvs mode; assuming that it does",
            )
        with logs.silenced():
            mode.detect_capabilities()
    except KernelError as error:
        if error.is_transient:
            return _with_warning(
                loaded,
                f"cannot check whether this node supports {mode.name} mode, which replaces ipvs"
                f" mode; assuming that it does: {error}",
            )
        fallback = loaded.fallback()
        return _with_warning(
            fallback,
            f"replacing ipvs mode with {fallback.config.mode} instead of {mode.name}: {error}",
        )
    return loaded


def _with_warning(loaded: LoadedConfig, warning: str) -> LoadedConfig:
    return dataclasses.replace(loaded, warnings=[warning, *loaded.warnings])
