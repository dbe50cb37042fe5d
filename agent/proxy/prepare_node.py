"""Apply the configured kernel settings, for ``onenth init`` and ``onenth run``."""

import contextlib
from collections.abc import Callable, Collection

from agent.addresses import Family
from agent.errors import KernelError
from agent.linux import conntrack
from agent.linux.sysctl import (
    ROUTE_LOCALNET,
    TCP_BE_LIBERAL,
    DesiredSetting,
    SysctlResult,
    ensure,
    is_writable,
    read_int,
    routes_localnet,
)
from agent.proxy.config.click_options import SETTINGS, default_config, flatten
from agent.proxy.config.settings import Config, node_settings
from agent.proxy.config.value_types import as_text
from agent.proxy.conntrack.settings import apply_conntrack, desired_conntrack
from agent.proxy.mode import ProxyMode
from agent.proxy.state.node import LOCALHOST, needs_route_localnet

#: Prefixes of the keys that ``onenth init`` reads: where the guard goes, and conntrack's sysctls.
_INIT_SETTINGS = ("mode", "iptables.backend", "conntrack.")


def desired_settings(config: Config, families: Collection[Family]) -> list[DesiredSetting]:
    """Return the kernel settings that ``prepare_node`` tries to put into effect."""
    localnet = [DesiredSetting(ROUTE_LOCALNET, 1)] if _serves_localhost(config, families) else []
    return [*localnet, *desired_conntrack(config.conntrack)]


def init_command(config: Config, families: Collection[Family]) -> str:
    """Return the ``onenth init`` command that applies ``config`` without its file or variables."""
    defaults = dict(flatten(default_config()))
    flags = [
        f"{SETTINGS[key].opts[0]}={as_text(value)}"
        for key, value in flatten(config)
        if key.startswith(_INIT_SETTINGS) and value != defaults[key]
    ]
    if _serves_localhost(config, families):
        flags.append(f"--nodeport-addresses={LOCALHOST}")
    return " ".join(["onenth init", *flags])


def prepare_node(
    config: Config, mode: ProxyMode, families: Collection[Family]
) -> list[SysctlResult]:
    """Apply the conntrack settings, and enable ``route_localnet`` if it is needed.

    Returns one result per setting. Settings that already have the desired value aren't rewritten.
    If ``route_localnet`` is on, or about to be, the loopback guard is written too.
    """
    results = []
    if Family.V4 in families and routes_localnet():
        # Whoever turned it on, don't leave the node exposed until the first sync. That sync writes
        # the same rules, and reports it if it can't.
        with contextlib.suppress(KernelError):
            mode.write_loopback_guard()
    if _serves_localhost(config, families):
        results.append(_enable_route_localnet(mode.write_loopback_guard))

    # The conntrack sysctls don't exist until the module is loaded.
    if read_int(TCP_BE_LIBERAL) is None:
        with contextlib.suppress(KernelError):  # each setting is then reported as refused
            conntrack.load_module()
    return results + apply_conntrack(config.conntrack)


def _enable_route_localnet(write_guard: Callable[[], None]) -> SysctlResult:
    """Enable node ports on 127.0.0.1 without exposing other loopback services (CVE-2020-8558).

    With ``route_localnet``, the kernel accepts packets that other machines send to loopback IPs.
    ``write_guard`` must install a rule that drops them. The agent's first sync of Service rules
    installs the same rule, but may happen much later, and the node would be exposed until then.

    ``write_guard`` is only called if the sysctl is about to be changed. If it fails, the sysctl is
    left alone and the result is ``refused``.
    """
    value = read_int(ROUTE_LOCALNET)
    if value != 1 and is_writable(ROUTE_LOCALNET):
        try:
            write_guard()
        except KernelError as error:
            reason = f"cannot write the rule that protects loopback services: {error}"
            return SysctlResult(
                name=ROUTE_LOCALNET, wanted=1, before=value, result="refused", reason=reason
            )
    return ensure(ROUTE_LOCALNET, 1)


def _serves_localhost(config: Config, families: Collection[Family]) -> bool:
    return Family.V4 in families and needs_route_localnet(Family.V4, node_settings(config))
