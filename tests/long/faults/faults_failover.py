"""Faults that damage the ``onenth-failover`` table or make a ready endpoint fail.

The rules in this nftables table *retry* a failed connection attempt by redirecting the client's
retransmitted SYN to another endpoint. With ``--failover eject`` or ``full``, the agent also
*probes* other nodes (by ping or TCP) and *ejects* any that become unreachable: it treats their
endpoints as not ready.

The endpoint faults act on the *failing pod*, one of three endpoints of the Service ``failing``.
That pod has the same IPs as its Node object, so cutting it off looks like a node failure.

Each fault is a generator that injects the fault, yields while the test changes some Services, and
then does any cleanup (see ``Fault`` in ``tests.long.faults.schedule``).
"""

import contextlib
import random
import socket
from collections.abc import Iterator

from agent.addresses import Family
from agent.diagnostics.testbed.testbed import PORT
from agent.failover.table.rules import table_name
from agent.proxy.state.model import FAILOVER_TABLE, FailoverLevel
from tests.long.faults import services
from tests.long.faults.faults_tables import some_families
from tests.long.faults.faults_tools import rejecting
from tests.long.faults.run import GuaranteeError, Run
from tests.long.faults.schedule import FAILOVER, Fault
from tests.support.wait import DEADLINE, until

#: Values for the placeholders in the nft commands below. ``web`` is the cluster IP of a Service
#: that receives test traffic, and ``unused`` belongs to no Service.
_PLACEHOLDERS = {
    Family.V4: {"web": "10.96.0.1", "unused": "10.96.9.9"},
    Family.V6: {"web": "fd00:96::1", "unused": "fd00:96:9::9"},
}
#: Number of connections to open. Each has a one in three chance of going to the failing pod, so it
#: is all but certain that at least one does.
_CONNECTION_COUNT = 40


def _drift_fault(name: str, *alternatives: str) -> Fault:
    """Return a fault that modifies the failover table in one or both IP families.

    For each family, the fault runs one of the nft commands in ``alternatives``, chosen at random.
    """

    def act(run: Run, rng: random.Random) -> Iterator[None]:
        for family in some_families(run, rng):
            commands = rng.choice(alternatives).format(
                table=table_name(family), **_PLACEHOLDERS[family]
            )
            run.node.run(["nft", "--file", "-"], stdin=f"{commands}\n")
        yield

    return Fault(
        f"{FAILOVER}: {name}", act, log_events=("failover table was modified, restoring it",)
    )


def _rule_deleted(run: Run, rng: random.Random) -> Iterator[None]:
    """Delete a random rule from the failover table in one or both IP families."""
    for family in some_families(run, rng):
        table = table_name(family).split()
        chain = rng.choice(["prerouting", "translated", "attempt", "handshake", "refusal"])
        listing = run.node.run(["nft", "--handle", "list", "chain", *table, chain]).stdout
        handles = [line.split()[-1] for line in listing.splitlines() if " comment " in line]
        run.node.run(["nft", "delete", "rule", *table, chain, "handle", rng.choice(handles)])
    yield


def _table_rejected(run: Run, rng: random.Random) -> Iterator[None]:
    """Delete the failover table, and make nft reject the agent's attempts to recreate it.

    Sometimes the agent is also restarted, so that it hits the error at startup. It must keep
    syncing Services, stay healthy and report failover as unavailable.
    """
    family = rng.choice(run.families)
    with run.stage.tools.doing(rejecting(FAILOVER_TABLE)):
        run.node.run(["nft", f"delete table {table_name(family)}"])
        if rng.random() < 0.3:
            run.agent.stop()
            run.agent.start()
        until(lambda: "FailoverUnavailable" in run.status(family), what=run.agent.recent_log)
        yield
        run.settle()  # Service changes made during the fault must still reach the kernel
        run.wait_until_healthy()
        if _metric(run, "available", family):
            raise GuaranteeError("the agent does not report failover as unavailable")


def _node_unresponsive(run: Run, rng: random.Random) -> Iterator[None]:
    """Simulate a dead node by making the failing pod drop incoming TCP and ICMPv4 packets.

    The fault lasts until a connection is retried and, if ejection is enabled, the node is ejected.
    """
    family = rng.choice(run.families)
    ejects = run.schedule.failover >= FailoverLevel.EJECT
    if ejects:
        until(lambda: _has_probed_both_nodes(run), what=run.agent.recent_log)
    with _retried_connections(run, family, rule="meta l4proto { tcp, icmp } drop"):
        if ejects:
            until(lambda: run.status(family)["ejected"], what=run.agent.recent_log)
    yield


def _connections_stall(run: Run, rng: random.Random) -> Iterator[None]:
    """Cut off the failing pod while it has open connections, without opening any new ones.

    The unacknowledged requests alone must get the node ejected. The endpoint stays ready, so the
    connections must survive, except at ``full``, which resets them if the outage lasts for 5 s.
    """
    family = rng.choice(run.families)
    ejects = run.schedule.failover >= FailoverLevel.EJECT
    if ejects:
        until(lambda: _has_probed_both_nodes(run), what=run.agent.recent_log)

    with contextlib.ExitStack() as stack:
        sockets = run.stage.testbed.client.call(_start_connections, family, stack)
        for sock in sockets:
            _expect_response(sock)
        with _pod_firewall(run, "meta l4proto { tcp, icmp } drop"):
            for sock in sockets:
                sock.sendall(b"wh")  # the start of a request
            if ejects:
                until(lambda: run.status(family)["ejected"], what=run.agent.recent_log)
        if run.schedule.failover < FailoverLevel.FULL:
            for sock in sockets:
                _expect_response(sock, b"o\n")
    yield


def _has_probed_both_nodes(run: Run) -> bool:
    """Return whether both remote nodes have replied to the agent's probes.

    The test cluster has two nodes besides the agent's own: a healthy node and the failing pod's.
    The agent can eject a node only after that node has replied at least once.
    """
    return run.agent.metric("onenth_failover_nodes", state="answering") == 2


def _endpoint_refuses(run: Run, rng: random.Random) -> Iterator[None]:
    """Make the failing pod refuse connections until one of them is retried.

    The pod's node is still reachable, so the agent must not eject it.
    """
    family = rng.choice(run.families)
    ejections = run.agent.metric("onenth_failover_ejections_total")
    with _retried_connections(run, family, rule=f"tcp dport {PORT} reject with tcp reset"):
        pass
    yield
    if run.agent.metric("onenth_failover_ejections_total") != ejections:
        raise GuaranteeError("an endpoint that refuses connections was ejected")


@contextlib.contextmanager
def _retried_connections(run: Run, family: Family, *, rule: str) -> Iterator[None]:
    """Break the failing pod with an nft input ``rule``, and open connections to its Service.

    The ``with`` body runs once the agent's metrics show a new retry. Afterward, the rule is
    removed, and a request on each connection must get a response.

    Raises:
        GuaranteeError: A connection failed.
    """
    retries = _metric(run, "retries_total", family)
    with contextlib.ExitStack() as stack:
        with _pod_firewall(run, rule):
            sockets = run.stage.testbed.client.call(_start_connections, family, stack)
            until(
                lambda: _metric(run, "retries_total", family) > retries, what=run.agent.recent_log
            )
            yield
        for sock in sockets:
            _expect_response(sock)


@contextlib.contextmanager
def _pod_firewall(run: Run, rule: str) -> Iterator[None]:
    """Apply an nft input rule to the failing pod during a ``with`` block."""
    pod = run.stage.pods[services.FAILING_POD].namespace
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    pod.run(["nft", f"table inet failing {{ {chain}; }}"])
    try:
        yield
    finally:
        pod.run(["nft", "delete table inet failing"])


def _start_connections(family: Family, stack: contextlib.ExitStack) -> list[socket.socket]:
    """Start nonblocking connections to the Service ``failing``. ``stack`` closes the sockets."""
    is_v6 = family is Family.V6
    sockets = []
    for _ in range(_CONNECTION_COUNT):
        sock = stack.enter_context(socket.socket(socket.AF_INET6 if is_v6 else socket.AF_INET))
        sock.settimeout(0)
        sock.connect_ex((services.FAILING_IPS[is_v6], 80))
        sockets.append(sock)
    return sockets


def _expect_response(sock: socket.socket, request: bytes = b"who\n") -> None:
    """Send a request, and raise GuaranteeError unless a response arrives."""
    sock.settimeout(DEADLINE)
    try:
        sock.sendall(request)
        response = sock.recv(4096)
    except OSError as error:
        raise GuaranteeError(
            f"a connection to the failing pod's Service broke: {error!r}"
        ) from error
    if not response:
        raise GuaranteeError("a connection to the failing pod's Service was closed")


def _metric(run: Run, name: str, family: Family) -> float:
    return run.agent.metric(f"onenth_failover_{name}", ip_family=family.value) or 0.0


FAULTS = (
    _drift_fault("table deleted", "delete table {table}"),
    _drift_fault("table dormant", "add table {table} {{ flags dormant ; }}"),
    _drift_fault("rules flushed", "flush table {table}", "flush chain {table} translated"),
    Fault(f"{FAILOVER}: rule deleted", _rule_deleted),
    _drift_fault(
        "elements changed",
        "delete element {table} retry-tcp {{ {web} . 80 }}",
        "flush set {table} node-ips",
        "add element {table} retry-tcp {{ {unused} . 80 }}",
    ),
    Fault(f"{FAILOVER}: nft rejects the table", _table_rejected, alone=True),
    Fault(f"{FAILOVER}: endpoint silent", _node_unresponsive, alone=True),
    Fault(f"{FAILOVER}: connections stall", _connections_stall, alone=True),
    Fault(f"{FAILOVER}: endpoint refuses", _endpoint_refuses, alone=True),
)
