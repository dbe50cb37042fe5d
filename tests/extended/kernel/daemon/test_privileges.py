"""Test that the agent works with CAP_NET_ADMIN and CAP_NET_RAW instead of full root privileges."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from pyroute2.ipset import IPSet

from tests.support.netns.running import BACKENDS, Host, RunningAgent, iptables
from tests.support.objects import endpoint, endpoint_slice, service

DAC_READ_SEARCH, NET_ADMIN, NET_RAW = 2, 12, 13
NEEDED = {NET_ADMIN, NET_RAW}
UNPRIVILEGED_UID = 65534


def read_proc_status(path: Path) -> dict[str, str]:
    """Parse a ``status`` file in /proc into its fields, such as ``Name`` and ``CapEff``."""
    lines = path.read_text("utf-8").splitlines()
    return dict(line.split(":\t", 1) for line in lines if ":\t" in line)


def parse_capability_mask(text: str) -> set[int]:
    """Return the capability numbers in a hexadecimal mask: ``3000`` gives ``{12, 13}``."""
    return {number for number in range(64) if int(text, 16) >> number & 1}


def thread_statuses(agent: RunningAgent) -> dict[str, dict[str, str]]:
    """Return the /proc status fields of each agent thread, keyed by its name and ID."""
    assert agent.process is not None
    tasks = Path("/proc", str(agent.process.pid), "task")
    statuses = [read_proc_status(task / "status") for task in tasks.iterdir()]
    return {f"{thread['Name']} {thread['Pid']}": thread for thread in statuses}


def capability_sets(agent: RunningAgent, name: str) -> list[set[int]]:
    """Return the distinct values of a capability set, such as ``CapEff``, across agent threads."""
    masks = {thread[name] for thread in thread_statuses(agent).values()}
    return sorted((parse_capability_mask(text) for text in masks), key=len)


#: A command prefix that limits capabilities to those of the agent's container in deploy/.
CONTAINER = ("setpriv", "--bounding-set=-all,+net_admin,+net_raw", "--no-new-privs")


def create_ip_set() -> None:
    with IPSet() as ip_sets:
        ip_sets.create("other", stype="hash:ip")


@pytest.mark.parametrize("backend", BACKENDS)
def test_container_capabilities_are_sufficient(host: Host, backend: str) -> None:
    """The agent can sync with only CAP_NET_ADMIN and CAP_NET_RAW.

    The test adds a rule that matches an IP set, because reading such a rule requires CAP_NET_RAW.
    """
    host.namespace.call(create_ip_set)
    iptables(
        host.namespace,
        backend,
        *["-A", "INPUT", "-m", "set", "--match-set", "other", "src", "-j", "DROP"],
    )
    agent = host.agent(backend=backend, prefix=CONTAINER).start()
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))
    agent.wait_rules("10.96.0.1/32")

    assert capability_sets(agent, "CapPrm") == capability_sets(agent, "CapEff") == [NEEDED]
    assert "CAP_" not in agent.get("/statusz", 10249).body


def test_the_status_names_a_missing_capability(host: Host) -> None:
    prefix = ("setpriv", "--bounding-set=-all,+net_admin")
    agent = host.agent(backend="nftables", prefix=prefix).start()

    assert "CAP_NET_RAW is missing" in agent.get("/statusz", 10249).body


def as_unprivileged_user(*capabilities: str) -> Sequence[str]:
    """Return a command prefix that runs as an unprivileged user with these capabilities."""
    names = ",".join(f"+{name}" for name in capabilities)
    return (
        "setpriv", f"--reuid={UNPRIVILEGED_UID}", "--clear-groups",
        f"--inh-caps=-all,{names}", f"--ambient-caps=-all,{names}",
    )  # fmt: skip


@pytest.mark.parametrize("backend", BACKENDS)
def test_non_root_user_works_with_ambient_capabilities(
    host: Host, backend: str, tmp_path: Path
) -> None:
    """The iptables child processes write the rules, so they must inherit the capabilities."""
    lock = tmp_path / "lock"
    lock.touch()
    lock.chmod(0o666)
    # Add dac_read_search because the source and pytest's directories may be readable only by root.
    prefix = as_unprivileged_user("net_admin", "net_raw", "dac_read_search")
    environment = {"XTABLES_LOCKFILE": str(lock)}
    agent = host.agent(backend=backend, prefix=prefix, environment=environment).start()
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))
    agent.wait_rules("10.96.0.1/32")

    assert capability_sets(agent, "CapAmb") == [NEEDED | {DAC_READ_SEARCH}]
