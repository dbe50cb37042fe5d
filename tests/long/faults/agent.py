"""Run the agent with shorter timeouts: ``python -m tests.long.faults.agent run ...``.

This lets the agent recover from injected faults within seconds. To also inject a deliberate bug,
set the ``FAULTS_BREAK`` environment variable to a key of ``tests.long.faults.broken.BUGS``.
"""

import functools
import os
from pathlib import Path

import agent.daemon.components
import agent.proxy.iptables.installed_rules
import agent.proxy.iptables.mode
from agent.cli.main import main
from agent.failover.ejection import node_directory, state_machine
from agent.failover.table import element_syncer
from agent.failover.table import writer as failover_writer
from agent.linux.nft import runner as nft_runner
from agent.proxy.cluster import api_source
from agent.proxy.iptables.kernel import backend_choice, iptables, legacy_chains
from agent.proxy.sync import quarantine
from tests.long.faults import broken, netlink

READ_TIMEOUT = 2.0
TOOL_TIMEOUT = 3.0
LOCK_WAIT = 1


def shorten_timeouts() -> None:
    """Monkeypatch the timeouts and delays that aren't configurable.

    These cover API watches, subprocesses, the xtables lock, failover away from dead endpoints, and
    the backoff for Services whose rules the kernel rejected.

    Raises:
        AttributeError: A patched name no longer exists in the agent.
    """
    watch_settings = functools.partial(
        api_source.WatchSettings,
        connect_timeout=1.0,
        watch_min=4.0,
        watch_max=8.0,
        relist_min=4.0,
        relist_max=8.0,
        backoff_first=0.1,
        backoff_cap=1.0,
        backoff_reset=1.0,
    )
    make_iptables = functools.partial(iptables.Iptables, lock_wait=LOCK_WAIT, timeout=TOOL_TIMEOUT)
    save = functools.partialmethod(backend_choice.Tool.save, timeout=TOOL_TIMEOUT)
    for module, name, value in (
        (agent.daemon.components, "WatchSettings", watch_settings),
        (agent.proxy.iptables.mode, "Iptables", make_iptables),
        (agent.proxy.iptables.installed_rules, "Iptables", make_iptables),
        (backend_choice.Tool, "save", save),
        (nft_runner, "TIMEOUT", TOOL_TIMEOUT),
        (legacy_chains, "_TIMEOUT_SECONDS", TOOL_TIMEOUT),
        (quarantine, "INITIAL_BACKOFF_SECONDS", 1.0),
        (failover_writer, "TIMEOUT", TOOL_TIMEOUT),
        (element_syncer, "COOLDOWN_SECONDS", 1),
        (node_directory, "_MAX_BACKOFF_SECONDS", 1.0),
        (state_machine, "_MAX_UNANSWERED_INTERVAL_SECONDS", 1.0),
    ):
        if not hasattr(module, name):
            raise AttributeError(
                f"{module.__name__}.{name} no longer exists: update shorten_timeouts"
            )
        setattr(module, name, value)


if __name__ == "__main__":
    shorten_timeouts()
    netlink.install(Path(os.environ["FAULTS_CONTROL"]))
    broken.break_it(os.environ.get("FAULTS_BREAK", ""))
    main()
