"""Faults in which another program modifies the agent's ``onenth`` table in nftables mode.

The agent must notice each change and repair the table.
"""

import random
from collections.abc import Iterator

from agent.addresses import Family
from agent.proxy.state.model import Algorithm
from tests.long.faults.faults_tables import AUDIT_SECONDS, REPAIR_EVENTS, some_families
from tests.long.faults.oracle import FOREIGN
from tests.long.faults.run import Run
from tests.long.faults.schedule import Breaks, Fault
from tests.support.netns.running import NFTABLES

#: Values for the placeholders in the nft commands below. ``web`` is the cluster IP of a Service
#: that receives test traffic, and ``unused`` belongs to no Service.
_PLACEHOLDERS = {
    Family.V4: {"table": "ip onenth", "web": "10.96.0.1", "unused": "10.96.9.9"},
    Family.V6: {"table": "ip6 onenth", "web": "fd00:96::1", "unused": "fd00:96:9::9"},
}
#: For each load-balancing algorithm, a command that removes endpoints from the Service ``web``.
#: The agent spreads round-robin Services over maps named ``round-robin-<N>-tcp-endpoints``. These
#: tests have so few Services that N is always 0.
_ENDPOINT_DELETIONS = {
    Algorithm.RANDOM: "delete element {table} tcp-endpoints {{ {web} . 80 . 0 }}",
    Algorithm.ROUND_ROBIN: "flush map {table} map-0-tcp-endpoints",
    Algorithm.SOURCE_HASH: "flush chain {table} everywhere-default/web/tcp/",
}


def _fault(name: str, breaks: Breaks, *alternatives: str) -> Fault:
    """Return a fault that modifies the table in one or both IP families.

    For each family, the fault runs one of the nft scripts in ``alternatives``, chosen at random.
    ``breaks`` says which connections may fail until the table is repaired.
    """

    def act(run: Run, rng: random.Random) -> Iterator[None]:
        for family in some_families(run, rng):
            values = _PLACEHOLDERS[family]
            deletion = _ENDPOINT_DELETIONS[run.schedule.algorithm].format_map(values)
            commands = rng.choice(alternatives).format(**values, endpoint_deletion=deletion)
            run.node.run(["nft", "--file", "-"], stdin=f"{commands}\n")
        yield

    return Fault(
        f"tables: nftables {name}",
        act,
        breaks=breaks,
        backends=(NFTABLES,),
        log_events=REPAIR_EVENTS,
        seconds=AUDIT_SECONDS,
    )


FAULTS = (
    _fault(
        "rules flushed",
        Breaks.NEW,
        "flush table {table}",
        "flush chain {table} translate",
        "flush chain {table} nat-postrouting",
    ),
    _fault("table deleted", Breaks.HELD, "delete table {table}"),
    _fault("table dormant", Breaks.HELD, "add table {table} {{ flags dormant ; }}"),
    _fault(
        "elements deleted",
        Breaks.NEW,
        "delete element {table} services {{ {web} . tcp . 80 }}",
        "{endpoint_deletion}",
        "flush map {table} node-ports",
    ),
    _fault(
        "elements added",
        Breaks.NOTHING,
        "add element {table} services {{ {unused} . tcp . 80 : drop }}",
        "add element {table} cluster-ips {{ {unused} }}",
    ),
    _fault(
        "rules and chains changed",
        Breaks.NEW,
        "insert rule {table} translate return",
        f"add chain {{table}} {FOREIGN}\ninsert rule {{table}} translate goto {FOREIGN}",
        f"rename chain {{table}} translate {FOREIGN}",
    ),
)
