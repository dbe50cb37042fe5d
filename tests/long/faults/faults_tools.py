"""Faults in which iptables or nft misbehaves, or another program holds the xtables lock.

The rules already in the kernel must keep serving traffic in the meantime.

Most faults install a *snippet*: shell code that runs before each of the agent's iptables and nft
commands (see ``tests.long.faults.tools``). In a snippet, ``$real`` is the path of the real binary.
A *restore* is a command that loads rules: iptables-restore, ``nft --file`` or ``nft --check``.

Each fault is a generator that injects the fault, yields while the test changes some Services, and
then does any cleanup (see ``Fault`` in ``tests.long.faults.schedule``).
"""

import fcntl
import os
import random
import time
from collections.abc import Iterator

from tests.long.faults.agent import LOCK_WAIT, TOOL_TIMEOUT
from tests.long.faults.run import Run
from tests.long.faults.schedule import Breaks, ChangeType, Fault
from tests.support.netns.running import BACKENDS, NFTABLES

#: Prefixes that restrict a shell snippet to restores or to read commands.
_RESTORE = 'case "$1" in *-restore | --check | --file) ;; *) exec "$real" "$@" ;; esac\n'
_READ = 'case "$1" in *-restore | --check | --file) exec "$real" "$@" ;; esac\n'
_SCOPES = (_RESTORE, _RESTORE, _READ, "")
#: The error that nft prints, after the input position, if the kernel doesn't support a rule.
_NOT_SUPPORTED = "Error: Could not process rule: Operation not supported"
_FAILED = ("sync failed",)
_QUARANTINED = ("Service quarantined, the kernel rejected its rules",)
_SYNC_OR_READ_FAILED = ("sync failed", "cannot read rules")


def _missing(run: Run, _rng: random.Random) -> Iterator[None]:
    """Remove the iptables or nft binary, as can happen during a package upgrade."""
    program = "nft" if run.backend == NFTABLES else f"xtables-{run.backend}-multi"
    with run.stage.tools.missing(program):
        yield


def _fails_once(run: Run, rng: random.Random) -> Iterator[None]:
    """Fail one command with a random error message."""
    message, status = rng.choice(_errors(run))
    done = run.stage.tools.mark("done")
    done.unlink(missing_ok=True)
    snippet = f"if [ ! -e {done} ]; then touch {done}; echo {message!r} >&2; exit {status}; fi\n"
    with run.stage.tools.doing(rng.choice(_SCOPES) + snippet):
        yield


def _fails_always(run: Run, rng: random.Random) -> Iterator[None]:
    """Make either all restores or all commands fail."""
    message, status = rng.choice(_errors(run))
    scope = rng.choice([_RESTORE, ""])
    with run.stage.tools.doing(scope + f"echo {message!r} >&2; exit {status}\n"):
        yield


def _listing_fails(run: Run, rng: random.Random) -> Iterator[None]:
    """Make all commands that read rules, such as iptables-save, fail.

    With iptables-nft, the agent reads with iptables-restore, so it may not notice this fault.
    """
    message, status = rng.choice(_errors(run))
    with run.stage.tools.doing(_READ + f"echo {message!r} >&2; exit {status}\n"):
        yield


def _errors(run: Run) -> tuple[tuple[str, int], ...]:
    """Return the ``(stderr, exit status)`` pairs that a failing command can simulate."""
    if run.backend == NFTABLES:
        return (
            ("", 1),
            ("", 111),
            ("netlink: Error: cache initialization failed: Operation not permitted", 1),
            ("Error: Could not process rule: Device or resource busy", 1),
            ("netlink: Error: Could not process rule: No buffer space available", 1),
        )
    name = "iptables-restore"
    common = (("", 1), ("", 111), (f"{name}: Unknown error", 1), (f"{name}: who knows", 3))
    if run.backend == "legacy":
        return (
            *common,
            (f"{name} v1.8.9 (legacy): unable to initialize table 'nat'", 3),
            ("Another app is currently holding the xtables lock; still 1s 0us time ahead", 4),
            (f"{name}: Resource temporarily unavailable.", 4),
        )
    return (
        *common,
        (f"{name}: Could not fetch rule set generation id: Permission denied", 4),
        (f"{name} v1.8.9 (nf_tables): \\nline 3: CHAIN_ADD failed (Device or resource busy)", 4),
        (f"{name} v1.8.9 (nf_tables): Resource temporarily unavailable", 4),
    )


def _fails_on_a_line(run: Run, rng: random.Random) -> Iterator[None]:
    """Fail any restore that contains a certain Service's rules. Other Services must keep working.

    The rejected Service is ``default/always``, which gets no test traffic. The test changes it
    during every fault, which forces the agent to write its rules.
    """
    pattern = rng.choice(["10.96.2.1", "fd00:96:2::1", "default/always"])
    with run.stage.tools.doing(rejecting(pattern)):
        yield


def rejecting(pattern: str) -> str:
    """Return a snippet that fails any restore whose input matches the grep ``pattern``.

    The error names the first matching line, as if the kernel had rejected that rule. All other
    commands run normally.
    """
    return f"""\
{_RESTORE}
input=$(cat)
line=$(printf "%s\\n" "$input" | grep -n -m 1 -e '{pattern}' | cut -d: -f1)
if [ "$line" ]; then
    case "$1" in
        *-restore) echo "$1: line $line failed" >&2 ;;
        *) echo "/dev/stdin:$line:1-9: {_NOT_SUPPORTED}" >&2 ;;
    esac
    exit 1
fi
printf "%s\\n" "$input" | "$real" "$@"
exit $?
"""


def _hangs(run: Run, rng: random.Random) -> Iterator[None]:
    """Make either all restores or all commands hang before they do anything."""
    with run.stage.tools.doing(rng.choice([_RESTORE, ""]) + "exec sleep 600\n"):
        yield


def _hangs_when_done(run: Run, _rng: random.Random) -> Iterator[None]:
    """Make restores hang after they have applied the rules."""
    with run.stage.tools.doing(_RESTORE + '"$real" "$@"; exec sleep 600\n'):
        yield


def _killed(run: Run, rng: random.Random) -> Iterator[None]:
    """SIGKILL each restore before, while or just after it applies the rules."""
    delay = rng.choice(["0", "0.002", "0.005", "0.01"])
    middle = f'exec 3<&0; "$real" "$@" <&3 & sleep {delay}; kill -9 $!; kill -9 $$\n'
    snippet = rng.choice(["kill -9 $$\n", middle, '"$real" "$@"; kill -9 $$\n'])
    with run.stage.tools.doing(_RESTORE + snippet):
        yield


def _no_memory(run: Run, rng: random.Random) -> Iterator[None]:
    """Limit the memory of iptables or nft, or simulate an out-of-memory error from the kernel."""
    error = {
        "legacy": "iptables-restore: line 3 failed",
        "nft": "line 3: RULE_APPEND failed (Cannot allocate memory): rule in chain KUBE-SERVICES",
        NFTABLES: "Error: Could not process rule: Cannot allocate memory",
    }[run.backend]
    snippet = rng.choice(
        [f"ulimit -v {rng.choice([1000, 4000, 6000, 8000])}\n", f"echo {error!r} >&2; exit 4\n"]
    )
    with run.stage.tools.doing(rng.choice(_SCOPES) + snippet):
        yield


def _garbled_output(run: Run, rng: random.Random) -> Iterator[None]:
    """Make read commands succeed with invalid, truncated or empty output."""
    snippet = rng.choice([
        "head -c 2000 /dev/urandom; exit 0\n",
        '"$real" "$@" | head -c 700; exit 0\n',
        "exit 0\n",
        'echo "-A KUBE-SERVICES -j"; exit 0\n',
    ])  # fmt: skip
    with run.stage.tools.doing(_READ + snippet):
        yield


def _missing_extension(name: str) -> ChangeType:
    def act(run: Run, _rng: random.Random) -> Iterator[None]:
        """Restart the agent on a kernel that appears to lack a match extension."""
        option = {"nfacct": "-m nfacct", "recent": "-m recent"}[name]
        with run.stage.tools.doing(rejecting(option)):
            _restart(run, counters=name != "nfacct", without=option)
            yield
            if name == "nfacct":  # counters are optional, so every Service must still sync
                run.settle()
        _restart(run, counters=True)

    return act


def _no_dynamic_sets(run: Run, _rng: random.Random) -> Iterator[None]:
    """Restart the agent on a kernel that appears to lack the sets for session affinity."""
    with run.stage.tools.doing(rejecting("flags dynamic")):
        run.agent.stop()
        run.agent.start()
        yield


def _restart(run: Run, *, counters: bool, without: str = "") -> None:
    """Restart the agent, optionally deleting nat rules so that it has to write them again.

    Args:
        run: The current test run.
        counters: Whether to expect nfacct counters in the restarted agent's rules.
        without: If not empty, delete the nat rules that contain this string, such as ``-m recent``.
    """
    run.agent.stop()
    positions = [
        (family, chain, number)
        for family in run.families
        for chain, rules in run.actual_tables(family)["nat"].items()
        for number, rule in enumerate(rules, 1)
        if without and without in rule
    ]
    for family, chain, number in reversed(positions):
        run.iptables("-t", "nat", "-D", chain, str(number), family=family)
    run.counters = counters
    run.agent.start()


def _locked(seconds: float) -> ChangeType:
    """Return a fault action that holds the xtables lock, which only iptables-legacy uses.

    If ``seconds`` is below the agent's lock timeout, the action takes the lock one to three times,
    for ``seconds`` each time. Otherwise, the action holds the lock until the fault ends.
    """

    def act(run: Run, rng: random.Random) -> Iterator[None]:
        if seconds < LOCK_WAIT:
            for _ in range(rng.randint(0, 2)):
                _hold_lock(seconds)
        with open(os.environ["XTABLES_LOCKFILE"], "a") as lock:  # noqa: PTH123
            fcntl.flock(lock, fcntl.LOCK_EX)
            if seconds < LOCK_WAIT:
                time.sleep(seconds)
                fcntl.flock(lock, fcntl.LOCK_UN)
            yield

    return act


def _hold_lock(seconds: float) -> None:
    with open(os.environ["XTABLES_LOCKFILE"], "a") as lock:  # noqa: PTH123
        fcntl.flock(lock, fcntl.LOCK_EX)
        time.sleep(seconds)


# In nftables mode the agent reads over netlink, so faults in read commands are iptables-only.
FAULTS = (
    Fault("tools: missing", _missing, log_events=_FAILED, seconds=0.5),
    Fault("tools: failing once", _fails_once),
    Fault("tools: failing always", _fails_always, log_events=_SYNC_OR_READ_FAILED, seconds=1.3),
    Fault("tools: listing fails", _listing_fails, backends=BACKENDS, seconds=1.3),
    Fault("tools: failing on one line", _fails_on_a_line, seconds=0.5),
    Fault("tools: hanging", _hangs, log_events=_SYNC_OR_READ_FAILED, seconds=TOOL_TIMEOUT + 1.0),
    Fault(
        "tools: hanging when done", _hangs_when_done, log_events=_FAILED, seconds=TOOL_TIMEOUT + 0.5
    ),
    Fault("tools: killed", _killed),
    Fault("tools: no memory", _no_memory),
    Fault("tools: garbled output", _garbled_output, backends=BACKENDS, seconds=1.2),
    Fault(
        "tools: no nfacct match",
        _missing_extension("nfacct"),
        backends=BACKENDS,
        alone=True,
        log_events=("rules without nfacct counter",),
    ),
    Fault(
        "tools: no recent match",
        _missing_extension("recent"),
        Breaks.NEW,
        backends=BACKENDS,
        alone=True,
        log_events=_QUARANTINED,
        touches="sticky",
    ),
    Fault(
        "tools: no dynamic sets",
        _no_dynamic_sets,
        Breaks.NEW,
        backends=(NFTABLES,),
        alone=True,
        log_events=_QUARANTINED,
        touches="sticky",
    ),
    Fault("lock: held for a moment", _locked(LOCK_WAIT / 5), backends=("legacy",)),
    Fault(
        "lock: held for long",
        _locked(LOCK_WAIT * 12),
        backends=("legacy",),
        alone=True,  # the lock would also block another fault's iptables commands
        log_events=_SYNC_OR_READ_FAILED,
        seconds=LOCK_WAIT + 0.7,
    ),
)
