"""Measure the overhead of failover on TCP connections, DNS queries, syncs and the agent's memory.

The failover *level* selects what the agent does about failures. ``none`` does nothing, and is the
baseline. ``retry`` retries failed connection attempts on another endpoint. ``eject`` also stops
using endpoints on dead nodes. Sync overhead is only measured for ``eject``, which does all the work
that ``retry`` does.
"""

import contextlib
import functools
import io
from collections.abc import Iterator

from agent import logs
from agent.proxy.cluster.objects import Kind
from agent.proxy.state.model import FailoverLevel
from bench import limits
from bench.harness import changes, objects
from bench.harness.daemon import Cluster, resident
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from bench.harness.scale import Scale
from bench.harness.variants import (
    VariantNode,
    change_rounds,
    compared,
    connection_rounds,
    one_round,
)
from tests.support.netns.running import NFTABLES

_NONE, _RETRY, _EJECT = _LEVELS = FailoverLevel.NONE, FailoverLevel.RETRY, FailoverLevel.EJECT
#: Number of Services when measuring connections. A small cluster has the cheapest baseline, so the
#: relative overhead is at its highest.
_FEW_SERVICES = 10
#: How many times to measure the first sync in each proxy mode. The result is noisier in nftables
#: mode, where writing failover's own rules takes a large part of the time.
_FIRST_SYNC_ROUNDS = {"nftables": 9, "iptables": 3}


def measure(scale: Scale) -> Iterator[Figure]:
    """Compare the levels ``retry`` and ``eject`` with ``none``, in both proxy modes."""
    logs.setup("json", stream=io.StringIO())
    for mode in ("nftables", "iptables"):
        yield from _connections(scale, mode)
        yield _round_trip(scale, mode)
        yield _dns_query(scale, mode)
        yield from _syncs(scale, mode)
    yield _memory(scale)


def _memory(scale: Scale) -> Figure:
    """Measure the resident memory that ``retry`` adds, which is the same in both proxy modes."""
    megabytes = {}
    for level in (_NONE, _RETRY):
        flags = ("--failover", str(level))
        with contextlib.closing(Cluster(scale.services, scale.endpoints, NFTABLES, flags)) as node:
            megabytes[level] = resident(node.agent())
    name = f"RSS, {scale.services} x {scale.endpoints}, retry minus none"
    added = megabytes[_RETRY] - megabytes[_NONE]
    return Figure(
        name, added, "MB", limits.FAILOVER_MEMORY, note=f"none: {megabytes[_NONE]:.0f} MB"
    )


def _connections(scale: Scale, mode: str) -> Iterator[Figure]:
    rounds = connection_rounds(
        lambda stack: {level: VariantNode(stack, mode, level) for level in _LEVELS},
        services=_FEW_SERVICES,
        endpoints=scale.endpoints,
    )
    name = f"new connection, {mode} mode"
    yield compared(name, rounds, (_RETRY, _NONE), limit=limits.RETRY_CONNECTION, unit="us")
    yield compared(name, rounds, (_EJECT, _NONE), limit=limits.EJECT_CONNECTION, unit="us")


def _round_trip(scale: Scale, mode: str) -> Figure:
    """Measure round trips on an open connection.

    The payload is a single byte, which maximizes the share of time spent evaluating rules.
    """
    rounds = connection_rounds(
        lambda stack: {level: VariantNode(stack, mode, level) for level in (_NONE, _EJECT)},
        services=_FEW_SERVICES,
        endpoints=scale.endpoints,
        sample=Pods.exchange,
    )
    name = f"round trip on an open connection, {mode} mode"
    return compared(name, rounds, (_EJECT, _NONE), limit=limits.EJECT_ROUND_TRIP, unit="us")


def _dns_query(scale: Scale, mode: str) -> Figure:
    lines = map(changes.watch_line, objects.dns_objects())
    rounds = connection_rounds(
        lambda stack: {level: VariantNode(stack, mode, level) for level in (_NONE, _EJECT)},
        services=_FEW_SERVICES,
        endpoints=scale.endpoints,
        sample=Pods.query,
        events=list(zip((Kind.SERVICE, Kind.SLICE), lines, strict=True)),
    )
    name = f"DNS query, {mode} mode"
    return compared(name, rounds, (_EJECT, _NONE), limit=limits.EJECT_DNS_QUERY, unit="us")


def _syncs(scale: Scale, mode: str) -> Iterator[Figure]:
    size = f"{mode} mode, {scale.services} x {scale.endpoints}"
    with contextlib.ExitStack() as stack:
        firsts = []
        for turn in range(_FIRST_SYNC_ROUNDS[mode]):
            stack.close()  # delete the previous round's nodes; the last ones are reused below
            nodes = {level: VariantNode(stack, mode, level) for level in (_NONE, _EJECT)}
            syncs = {
                level: functools.partial(node.first_sync, scale.services, scale.endpoints)
                for level, node in nodes.items()
            }
            firsts.append(one_round(turn, syncs))
        yield compared(f"first sync, {size}", firsts, (_EJECT, _NONE), limit=limits.FAILOVER_SYNC)
        for kind in (changes.Endpoint, changes.AddedService):
            rounds = change_rounds(nodes, kind(scale), scale.turns // 2)
            yield compared(
                f"one {kind.name}, {size}", rounds, (_EJECT, _NONE), limit=limits.FAILOVER_SYNC
            )
