"""Reopen 127.0.0.1 on WSL2, where the loopback guard of onenth 0.3.0 and earlier blocks it.

A guard outlives the agent, a mode switch and ``onenth cleanup``. It can't wait for the first sync
either, because the API server and kube-proxy may only be reachable on 127.0.0.1.
"""

from agent import logs
from agent.errors import KernelError
from agent.linux.interface_addresses import has_interface
from agent.linux.subprocess_runner import SubprocessRunner
from agent.modes import installed_rules
from agent.proxy.state.model import WSL_LOOPBACK


def unblock_wsl_loopback() -> None:
    """Update the guards of both modes, if this node has WSL2's loopback interface."""
    for rules in installed_rules(SubprocessRunner()):
        try:
            if has_interface(WSL_LOOPBACK):
                rules.update_loopback_guard()
        except KernelError as error:
            logs.get().warning(
                "cannot update the loopback guard, which may block 127.0.0.1",
                mode=rules.mode,
                error=str(error),
                remedy="restart WSL with 'wsl --shutdown'",
            )
