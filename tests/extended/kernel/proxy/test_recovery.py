"""Test that rules which iptables can't print, and settings that it rejects, cause no outage."""

from pathlib import Path

import pytest

from tests.support.netns.forked import run_onenth
from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, NFTABLES, Host, RunningAgent, without_history
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import stays, until

#: The agent's iptables lacks this match, as it would lack one from xtables-addons, such as geoip.
UNKNOWN_MATCH = "-m length --length 1 -j RETURN"
EVERY_BACKEND = pytest.mark.parametrize("backend", BACKENDS)


@pytest.fixture(autouse=True)
def _web(host: Host) -> None:
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))


@pytest.fixture(name="environment")
def _environment(tmp_path: Path) -> dict[str, str]:
    """Return the environment variables with which iptables can't print ``UNKNOWN_MATCH``."""
    libraries = tmp_path / "xtables"
    libraries.mkdir()
    for library in Path("/usr/lib").glob("*/xtables/*.so"):
        if library.name != "libxt_length.so":
            (libraries / library.name).symlink_to(library)
    return {"XTABLES_LIBDIR": str(libraries)}


@pytest.fixture(name="agent")
def _agent(host: Host, environment: dict[str, str], backend: str) -> RunningAgent:
    flags = ("--iptables-sync-period", "1s")
    return host.agent(*flags, backend=backend, environment=environment).start()


@EVERY_BACKEND
@pytest.mark.parametrize(("table", "chain"), [("filter", "INPUT"), ("nat", "PREROUTING")])
def test_flush_is_repaired_despite_an_unknown_match(
    host: Host, agent: RunningAgent, backend: str, table: str, chain: str
) -> None:
    expected = agent.tables()
    expected[table][chain].append(UNKNOWN_MATCH)
    rule = f"-A {chain} {UNKNOWN_MATCH}\n"
    reload = "".join(f"*{name}\n{rule * (name == table)}COMMIT\n" for name in ("filter", "nat"))
    host.namespace.run([f"xtables-{backend}-multi", "iptables-restore", "-w"], stdin=reload)

    until(
        lambda: without_history(agent.tables()) == without_history(expected), what=agent.recent_log
    )
    assert agent.tables()[table][chain][-1] == UNKNOWN_MATCH


@EVERY_BACKEND
@pytest.mark.parametrize(("table", "chain"), [("filter", "INPUT"), ("nat", "POSTROUTING")])
def test_unknown_match_leaves_a_node_in_service_even_after_a_restart(
    host: Host, agent: RunningAgent, backend: str, table: str, chain: str
) -> None:
    restore(host.namespace, backend, table, f"-I {chain} {UNKNOWN_MATCH}")
    rules = agent.tables()[table][chain]
    agent.stop()
    agent.start()
    host.api.put(endpoint_slice("web", endpoint("10.0.0.2")))
    agent.wait_rules("10.0.0.2:8080")

    assert stays(lambda: agent.get("/healthz").status == 200, 3), agent.recent_log()
    assert agent.tables()[table][chain] == rules
    assert not agent.logged("cannot read rules")
    assert len(agent.logged("synced", family="IPv4", full=True)) == 1


@EVERY_BACKEND
def test_jump_below_an_unknown_match_is_restored_once(
    host: Host, agent: RunningAgent, backend: str
) -> None:
    jumps = agent.tables()["filter"]["FORWARD"]
    restore(host.namespace, backend, "filter", f"-D FORWARD 2\n-I FORWARD {UNKNOWN_MATCH}")

    until(lambda: jumps[1] in agent.tables()["filter"]["FORWARD"], what=agent.recent_log)
    repaired = agent.tables()
    assert sorted(repaired["filter"]["FORWARD"]) == sorted([*jumps, UNKNOWN_MATCH])
    assert stays(lambda: agent.tables() == repaired, 3), agent.recent_log()
    assert agent.logged("sync failed") == []


@EVERY_BACKEND
def test_unknown_match_is_removed_from_our_own_chain(
    host: Host, agent: RunningAgent, backend: str
) -> None:
    intact = agent.tables()
    restore(host.namespace, backend, "nat", f"-I KUBE-SERVICES {UNKNOWN_MATCH}")

    until(lambda: agent.tables() == intact, what=agent.recent_log)


@pytest.fixture
def unparsable_rule(host: Host, agent: RunningAgent, backend: str) -> None:
    """Stop the agent, and insert a rule that keeps iptables from deleting the jump below it."""
    agent.stop()
    if backend == "nft":
        host.namespace.run(["nft", "insert rule ip nat PREROUTING ct state new counter"])
    else:
        restore(host.namespace, backend, "nat", f"-I PREROUTING {UNKNOWN_MATCH}")


def has_dnat_rules(host: Host, backend: str) -> bool:
    command = ["nft", "list table ip nat"] if backend == "nft" else ["iptables-legacy-save"]
    return "KUBE-SEP-" in host.namespace.run(command).stdout


@EVERY_BACKEND
@pytest.mark.usefixtures("unparsable_rule")
def test_cleanup_removes_the_services_beside_an_unparsable_rule(
    host: Host, environment: dict[str, str], backend: str
) -> None:
    assert has_dnat_rules(host, backend)

    done = run_onenth(host.namespace, "cleanup", environment=environment)

    assert not has_dnat_rules(host, backend)
    assert done.returncode == 1


@EVERY_BACKEND
@pytest.mark.usefixtures("unparsable_rule")
def test_change_of_mode_beside_an_unparsable_rule_removes_the_services_and_reports_the_rest(
    host: Host, environment: dict[str, str], backend: str
) -> None:
    successor = host.agent(backend=NFTABLES, environment=environment).start()
    successor.wait_logged("cannot remove kube-proxy leftovers, retrying")

    assert not has_dnat_rules(host, backend)
    until(lambda: "rules cannot be removed" in run_onenth(host.namespace, "status").stdout)


@pytest.mark.parametrize("chain", ["other", "KUBE-ROUTER-INPUT", "INPUT"])
def test_comment_that_looks_like_a_chain_does_not_block_the_first_sync(
    host: Host, chain: str
) -> None:
    iptables = ["xtables-nft-multi", "iptables"]
    if chain != "INPUT":
        host.namespace.run([*iptables, "-N", chain])
    host.namespace.run([*iptables, "-A", chain, "-m", "comment", "--comment", "made by\n-N other"])

    assert host.agent(backend="nft").start().logged("sync failed") == []


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_setting_that_breaks_every_service_keeps_the_old_rules(host: Host, backend: str) -> None:
    """With the wildcard, the prefix is too long for an interface name. A rollout stops here."""
    old = host.agent(backend=backend).start()
    old.stop()
    rules = old.tables()

    flags = ("--detect-local-mode", "InterfaceNamePrefix", "--pod-interface-name-prefix", "a" * 15)
    new = host.agent(*flags, backend=backend).launch()
    new.wait_logged("sync failed", family="IPv4")

    assert (new.tables(), new.get("/readyz").status) == (rules, 503)


@EVERY_BACKEND
def test_comment_that_quotes_our_jump_does_not_hide_its_deletion(
    host: Host, agent: RunningAgent, backend: str
) -> None:
    [jump] = agent.tables()["nat"]["PREROUTING"]
    comment = "was:\n-A PREROUTING -j KUBE-SERVICES\nuntil May"
    iptables = [f"xtables-{backend}-multi", "iptables", "-w", "-t", "nat"]
    host.namespace.run([*iptables, "-R", "PREROUTING", "1", "-m", "comment", "--comment", comment])

    until(lambda: jump in agent.tables()["nat"]["PREROUTING"], what=agent.recent_log)
