"""Faults in which another program modifies the node's iptables rules.

The agent must repair its own rules. *Foreign* rules and chains are those of other programs, and an
*audit* is the agent's periodic check that the kernel still has the rules that it wrote.

Each fault is a generator that injects the fault, yields while the test changes some Services, and
then does any cleanup (see ``Fault`` in ``tests.long.faults.schedule``).
"""

import contextlib
import functools
import random
import time
from collections.abc import Iterator

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import NamespaceError
from tests.long.faults.oracle import FOREIGN
from tests.long.faults.run import FULL_SYNC, PERIOD, Run
from tests.long.faults.schedule import Breaks, ChangeType, Fault
from tests.support.netns.running import BACKENDS, NFTABLES, Tables

_BUILT_IN = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")
#: Log events that indicate a repair. A full sync for an unrelated reason counts too, because it may
#: restore the rules before an audit notices the damage.
REPAIR_EVENTS = (
    "rules were modified externally, restoring them",
    "sync failed",
    FULL_SYNC,
)
#: Slightly longer than the time between two audits.
AUDIT_SECONDS = PERIOD + 0.3


def _flush(*, delete: bool) -> ChangeType:
    def act(run: Run, rng: random.Random) -> Iterator[None]:
        """Flush tables of one or both families, and optionally delete their chains."""
        wanted = rng.choice([("nat",), ("filter",), ("nat", "filter", "mangle")])
        run.has_foreign_rules = False
        if delete and "mangle" in wanted:
            run.has_mangle_canary = False
        for family in some_families(run, rng):
            for table in wanted:
                run.iptables("-t", table, "-F", family=family)
                if delete:
                    # -X fails if the agent has already repaired its rules.
                    with contextlib.suppress(NamespaceError):
                        run.iptables("-t", table, "-X", family=family)
        yield

    return act


def some_families(run: Run, rng: random.Random) -> list[Family]:
    """Return a random, nonempty subset of the IP families that the agent serves."""
    return rng.sample(run.families, rng.randint(1, len(run.families)))


@contextlib.contextmanager
def _snapshot(run: Run, family: Family) -> Iterator[Tables]:
    """Yield the node's current rules to a block that modifies some of them.

    The agent may rewrite the rules before the ``with`` body gets to them, which can make the body's
    commands fail. Such a failure is ignored if the rules have changed since the snapshot.
    """
    tables = run.actual_tables(family)
    try:
        yield tables
    except NamespaceError:
        if run.actual_tables(family) == tables:
            raise


def _delete_rules(run: Run, rng: random.Random) -> Iterator[None]:
    """Delete a few of the agent's rules at random."""
    for family in some_families(run, rng) * rng.randint(1, 4):
        with _snapshot(run, family) as tables:
            table, chain, number = rng.choice(_rule_positions(tables))
            run.iptables("-t", table, "-D", chain, str(number), family=family)
    yield


def _rule_positions(tables: Tables) -> list[tuple[str, str, int]]:
    """Return ``(table, chain, 1-based rule number)`` for each rule not marked as ``FOREIGN``."""
    return [
        (table, chain, number)
        for table, chains in tables.items()
        for chain, rules in chains.items()
        for number, rule in enumerate(rules, 1)
        if FOREIGN not in rule and FOREIGN not in chain
    ]


def _insert_rules(run: Run, rng: random.Random) -> Iterator[None]:
    """Insert foreign rules into the agent's chains."""
    rule = ("-m", "comment", "--comment", "intruder", "-j", "RETURN")
    for family in some_families(run, rng) * rng.randint(1, 4):
        with _snapshot(run, family) as tables:
            table, chain, number = rng.choice(_rule_positions(tables))
            if chain not in _BUILT_IN:
                run.iptables("-t", table, "-I", chain, str(number), *rule, family=family)
    yield


def _rename_chains(run: Run, rng: random.Random) -> Iterator[None]:
    """Rename a few of the agent's nat chains. Existing jumps then point to the new names."""
    for family in some_families(run, rng) * rng.randint(1, 3):
        with _snapshot(run, family) as tables:
            chain = rng.choice(sorted(name for name in tables["nat"] if name.startswith("KUBE-")))
            name = f"{FOREIGN}-{rng.randrange(1 << 30)}"
            run.iptables("-t", "nat", "-E", chain, name, family=family)
    yield
    # Remove the renamed chains once the agent has repaired its rules. They still jump to some of
    # the agent's chains, and the agent can't delete a stale chain while anything jumps to it.
    for family in run.families:
        run.afterwards.append(functools.partial(_remove_renamed, run, family))


def _remove_renamed(run: Run, family: Family) -> None:
    """Delete the renamed chains and the jumps to them.

    The agent's repair only rewrites its own active chains, so jumps to a renamed chain can remain
    in built-in chains and in stale chains.
    """
    while renamed := [
        chain for chain in run.actual_tables(family)["nat"] if chain.startswith(f"{FOREIGN}-")
    ]:
        with _snapshot(run, family) as tables:
            jumps = [
                f"-D {chain} {rule}"
                for chain, rules in tables["nat"].items()
                for rule in rules
                if f"-j {FOREIGN}-" in rule and chain not in renamed
            ]
            lines = [f":{chain} - [0:0]" for chain in renamed] + [
                f"-X {chain}" for chain in renamed
            ]
            run.restore(family, "\n".join(["*nat", *jumps, *lines, "COMMIT", ""]), "--noflush")


def _reload_firewall(run: Run, rng: random.Random) -> Iterator[None]:
    """Replace all nat and filter rules, as a firewall reload does."""
    run.has_foreign_rules = False
    foreign = """\
*nat
:PREROUTING ACCEPT [0:0]
:INPUT ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:POSTROUTING ACCEPT [0:0]
:FOREIGN-ZONES - [0:0]
-A PREROUTING -j FOREIGN-ZONES
COMMIT
*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:FOREIGN-ZONES - [0:0]
-A INPUT -j FOREIGN-ZONES
-A FOREIGN-ZONES -m conntrack --ctstate RELATED,ESTABLISHED -j RETURN
COMMIT
"""
    for _ in range(rng.randint(1, 3)):
        for family in run.families:
            run.restore(family, foreign)
        time.sleep(rng.uniform(0.0, 0.5))
    yield


def _flush_ruleset(run: Run, _rng: random.Random) -> Iterator[None]:
    """Flush the nftables ruleset, including the NAT hooks that established connections need."""
    run.has_foreign_rules = False
    run.node.run(["nft", "flush", "ruleset"])
    yield
    # The flush also removed the test's own rule that keeps conntrack enabled. Put it back, or a
    # later fault that flushes the agent's rules would turn conntrack off too.
    run.keep_tracking()


def _delete_canaries(run: Run, rng: random.Random) -> Iterator[None]:
    """Delete a KUBE-PROXY-CANARY chain, whose absence normally signals a flushed table."""
    for family in run.families:
        table = rng.choice(["mangle", "nat", "filter"])
        if table == "mangle":
            run.has_mangle_canary = False
        # The chain in nat holds the write stamp, and the one in mangle may be gone already.
        lines = [f"*{table}", ":KUBE-PROXY-CANARY - [0:0]", "-X KUBE-PROXY-CANARY", "COMMIT", ""]
        run.restore(family, "\n".join(lines), "--noflush")
    yield


def _change_foreign_rules(run: Run, rng: random.Random) -> Iterator[None]:
    """Repeatedly create and delete unrelated chains, which must not disturb Services."""
    table = rng.choice(["nat", "filter"])
    for number in range(rng.randint(5, 15)):
        for family in run.families:
            chain = f"{FOREIGN}-{number}"
            run.iptables("-t", table, "-N", chain, family=family)
            run.iptables("-t", table, "-A", chain, "-j", "RETURN", family=family)
            run.iptables("-t", table, "-F", chain, family=family)
            run.iptables("-t", table, "-X", chain, family=family)
        time.sleep(0.02)
    yield


FAULTS = (
    Fault(
        "tables: flushed",
        _flush(delete=False),
        Breaks.NEW,
        BACKENDS,
        log_events=REPAIR_EVENTS,
        seconds=AUDIT_SECONDS,
    ),
    Fault(
        "tables: emptied",
        _flush(delete=True),
        Breaks.HELD,
        BACKENDS,
        log_events=REPAIR_EVENTS,
        seconds=AUDIT_SECONDS,
    ),
    Fault("tables: single rules deleted", _delete_rules, Breaks.NEW, BACKENDS),
    Fault("tables: foreign rules inserted", _insert_rules, Breaks.NEW, BACKENDS),
    Fault("tables: chains renamed", _rename_chains, Breaks.NEW, BACKENDS),
    Fault("tables: reloaded by a firewall", _reload_firewall, Breaks.NEW, BACKENDS),
    Fault("tables: nft flush ruleset", _flush_ruleset, Breaks.HELD, ("nft", NFTABLES)),
    Fault("tables: canaries deleted", _delete_canaries, backends=BACKENDS),
    Fault("tables: foreign rules change", _change_foreign_rules),
)
