"""Faults that test the rule for recovery: the agent restores its rules, or says that it can't.

Each fault combines an *impairment*, which makes some of the agent's reads or writes fail, with
damage to its rules. While that lasts, the node must either get its rules back or fail ``/healthz``.
Afterward, the rules must converge although no Service changes, as a change would cause a sync that
could hide a stuck agent.
"""

import contextlib
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.long.faults import faults_failover, faults_nftables, faults_tables, netlink
from tests.long.faults.run import PERIOD, Run
from tests.long.faults.schedule import ALL_BACKENDS, FAILOVER, Breaks, Fault
from tests.support.netns.running import BACKENDS, NFTABLES

Impairment = Callable[[Run, random.Random], contextlib.AbstractContextManager[None]]

#: Long enough for a failing check to be replaced by a full sync, and for that to become overdue.
_IMPAIRED_SECONDS = 4.5 * PERIOD
_DAMAGE = [
    fault
    for fault in (*faults_tables.FAULTS, *faults_nftables.FAULTS)
    if fault.breaks and "renamed" not in fault.name  # that one leaves chains for a later cleanup
]
_FAILOVER_DAMAGE = [fault for fault in faults_failover.FAULTS if not fault.alone]
#: Patterns for the arguments and input of the commands that read rules, and of those that write.
_READS = "-save|-S |list "
_WRITES = "^:|^-[AID] |^(add|delete) "
#: Patterns that narrow a failure down to a table or a chain. An empty one matches everything.
_PLACES = ("", "", "filter", "nat", "mangle", "INPUT", "PREROUTING", "KUBE-SERVICES", "KUBE-SEP-")


def _commands_fail(pattern: str) -> Impairment:
    """Return an impairment that fails the commands whose arguments or input match ``pattern``."""

    def impair(run: Run, rng: random.Random) -> contextlib.AbstractContextManager[None]:
        place = rng.choice(("", "onenth-failover") if run.backend == NFTABLES else _PLACES)
        done = run.stage.tools.mark("done")
        done.unlink(missing_ok=True)
        once = f"touch {done};" if rng.random() < 0.3 else ""
        return run.stage.tools.doing(f"""\
input=$(cat)
has() {{ printf "%s\\n" "$arguments" "$input" | grep -q -E -e "$1"; }}
arguments="$*"
if [ ! -e {done} ] && has '{pattern}' && has '{place}'; then
    {once} echo "$1: injected" >&2; exit 1
fi
printf "%s\\n" "$input" | "$real" "$@"
exit $?
""")

    return impair


def _netlink_fails(control: str) -> Impairment:
    return lambda run, rng: netlink.switched_on(
        run.stage.tools.mark(control), once=rng.random() < 0.3
    )


@contextlib.contextmanager
def _everything_fails(run: Run, _rng: random.Random) -> Iterator[None]:
    tools = run.stage.tools
    with tools.doing("exit 1\n"), netlink.switched_on(tools.mark(netlink.READS)):
        yield


def _fault(name: str, impair: Impairment, backends: tuple[str, ...] = ALL_BACKENDS) -> Fault:
    def act(run: Run, rng: random.Random) -> Iterator[None]:
        damage = [rng.choice([fault for fault in _DAMAGE if run.backend in fault.backends])]
        run.settle_failover()
        if run.schedule.failover and rng.random() < 0.5:
            damage.insert(0, rng.choice(_FAILOVER_DAMAGE))
        with contextlib.ExitStack() as stack:
            stack.enter_context(impair(run, rng))
            for fault in damage:
                stack.enter_context(fault.during(run, rng))
            yield
            run.wait_until_restored_or_unhealthy()
            if damage[0].domain == FAILOVER:
                run.settle_failover(or_degraded=True)
        run.settle()
        run.settle_failover()

    return _recovery_fault(name, act, backends)


def _recovery_fault(
    name: str, act: Callable[[Run, random.Random], Iterator[None]], backends: tuple[str, ...]
) -> Fault:
    return Fault(
        f"recovery: {name}",
        act,
        Breaks.HELD,
        backends,
        seconds=_IMPAIRED_SECONDS,
        alone=True,
        weight=2.0,
        changes_services=False,
    )


@contextlib.contextmanager
def _without_length_match(run: Run) -> Iterator[None]:
    """Hide the library of the ``length`` match from the agent, as if it were an add-on."""
    directory = run.stage.tools.mark("xtables")
    if not directory.exists():
        directory.mkdir()
        for library in Path("/usr/lib").glob("*/xtables/*.so"):
            if library.name != "libxt_length.so":
                (directory / library.name).symlink_to(library)
    with run.stage.tools.doing(f"export XTABLES_LIBDIR={directory}\n"):
        yield


def _reload_with_unknown_match(run: Run, _rng: random.Random) -> Iterator[None]:
    """Reload a firewall that has a rule which the agent's iptables can't print."""
    run.has_foreign_rules = False
    rule = "INPUT -m length --length 1 -j DROP"
    with _without_length_match(run):
        for family in run.families:
            run.restore(family, f"*filter\n-A {rule}\nCOMMIT\n*nat\nCOMMIT\n")
        yield
        run.wait_until_restored_or_unhealthy()
    for family in run.families:
        run.iptables("-D", *rule.split(), family=family)


def _unknown_match(run: Run, rng: random.Random) -> Iterator[None]:
    """Add such a rule to a working node, which must stay healthy, even across a restart."""
    table, chain = rng.choice([("filter", "INPUT"), ("nat", "PREROUTING"), ("nat", "POSTROUTING")])
    rule = (chain, "-m", "length", "--length", "1", "-j", "RETURN")
    with _without_length_match(run):
        for family in run.families:
            run.iptables("-t", table, "-I", *rule, family=family)
        time.sleep(_IMPAIRED_SECONDS)
        if rng.random() < 0.5:
            run.agent.stop()
            run.agent.start()
        yield
        run.settle()
        run.wait_until_healthy()
    for family in run.families:
        run.iptables("-t", table, "-D", *rule, family=family)


FAULTS = (
    _fault("reads fail", _commands_fail(_READS), BACKENDS),
    _fault("writes fail", _commands_fail(_WRITES)),
    _fault("netlink reads fail", _netlink_fails(netlink.READS)),
    _fault("netlink writes fail", _netlink_fails(netlink.WRITES)),
    _fault("everything fails", _everything_fails),
    _recovery_fault("reload with an unknown match", _reload_with_unknown_match, BACKENDS),
    Fault("recovery: unknown match", _unknown_match, backends=BACKENDS, alone=True),
)
