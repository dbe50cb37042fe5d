"""Decide which established TCP connections to reset.

A stalled connection can be reset once its endpoint has been replaced: it is gone, or terminating
and no longer serving, and its Service port has another ready endpoint. Most replaced endpoints are
healthy pods that are draining, so nothing is reset until a connection has been stalled on one for
ten seconds, with no reply to any client. The client's other connections share that timer, so that
its pool waits only once. Other clients don't, because a client that a NetworkPolicy denies can
stall on a healthy pod.

A Service at the level ``full`` prefers a quick recovery to its sessions. Its unready endpoints
count as replaced too, and all of its connections to a node are reset once ``NodeDetector`` has
confirmed that the node is dead.
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from agent.failover.resets.removed_endpoints import RemovedEndpoints
from agent.failover.table.sets import SetKey
from agent.proxy.state.destinations import PortEndpoints
from agent.proxy.state.ejection import Ejection
from agent.proxy.state.model import FailoverLevel

_STALL_SECONDS = 10.0
#: How long a timer that has run out is kept after its last stalled connection.
_RETENTION_SECONDS = 30.0
#: A packet sent this far into a stall counts as a retransmission, which the rules can't identify.
_RETRANSMISSION_SECONDS = 0.5
#: An outage of up to this length resets nothing, even if the client's retransmissions have backed
#: off so far that the next one comes after ``_STALL_SECONDS``.
_TOLERATED_OUTAGE_SECONDS = 6.0
#: How long the rules usually take to list the connection whose data began a silence.
_LISTING_DELAY_SECONDS = 2.0
#: How long an endpoint gets to answer the packet that outlasts an outage, or a client its reset.
_REPLY_SECONDS = 1.0


class TimerKey(NamedTuple):
    """Identifies the connections that share a timer."""

    service_address: tuple[str, int]
    endpoint_ip: str
    client_ip: str


class Stall(NamedTuple):
    """The evidence against a stalled connection. Times are in monotonic seconds.

    Attributes:
        silent_since: When any client first sent the endpoint data after its last reply.
        sent_at: When this connection last sent data to the silent endpoint.
    """

    timer: TimerKey
    silent_since: float
    sent_at: float


class _Wait:
    """One connection's wait for a replaced endpoint. Times are in monotonic seconds."""

    def __init__(self, stall: Stall, now: float) -> None:
        self.since = now
        # A silence that is older than this stall may be left over from an outage that has ended.
        is_new_silence = stall.sent_at - stall.silent_since <= _LISTING_DELAY_SECONDS
        self._outage_start = stall.silent_since if is_new_silence else stall.sent_at
        self._resent_at = math.inf

    def is_over(self, stall: Stall, now: float, *, has_run_out: bool) -> bool:
        """Record the latest evidence, and return whether to reset the connection now."""
        skips_wait = has_run_out and stall.sent_at - self.since >= _RETRANSMISSION_SECONDS
        if not skips_wait and not self._outlasts_an_outage(stall, now):
            self._resent_at = math.inf
            return False
        # Later packets mustn't postpone the reset. ICMP errors undo a client's backoff (RFC 6069),
        # so it may never pause for long.
        self._resent_at = min(self._resent_at, stall.sent_at)
        has_waited = skips_wait or now - self.since >= _STALL_SECONDS
        return has_waited and now - self._resent_at >= _REPLY_SECONDS

    def _outlasts_an_outage(self, stall: Stall, now: float) -> bool:
        """Return whether the endpoint was sent packets over more than a brief outage.

        Silence alone proves nothing, because the client may be silent too. If a live server has
        stopped reading, data can stay unacknowledged while the client's window probes back off to
        two minutes apart. Such a server replies to every probe that reaches it.
        """
        has_backed_off = now - stall.sent_at >= _STALL_SECONDS
        start = stall.silent_since if has_backed_off else self._outage_start
        return stall.sent_at - start > _TOLERATED_OUTAGE_SECONDS


class StallTimer:
    """Measures how long each replaced endpoint of a Service port has kept each client stalled."""

    def __init__(self, is_replaced: Callable[[tuple[str, int], str], bool]) -> None:
        self._is_replaced = is_replaced
        #: The timers that have run out, and when each last had a stalled connection.
        self._run_out: dict[TimerKey, float] = {}
        self._waits: dict[SetKey, _Wait] = {}
        self._just_reset: dict[SetKey, tuple[TimerKey, float]] = {}

    @property
    def is_active(self) -> bool:
        """Whether any timer is running, or has run out and is still remembered."""
        return bool(self._waits or self._just_reset or self._run_out)

    def confirm(self, connections: Collection[SetKey]) -> None:
        """Run out the timers of the ``connections`` whose clients have answered a reset.

        Until then, a socket that timed out long ago looks like one that has only backed off.
        """
        for connection in self._just_reset.keys() & connections:
            timer, reset_at = self._just_reset.pop(connection)
            self._run_out[timer] = reset_at

    def forget(self, ips: Collection[str]) -> None:
        """Make further connections to these endpoint IPs wait the full time again."""
        self._run_out = {key: at for key, at in self._run_out.items() if key.endpoint_ip not in ips}

    def expired(self, stalls: Mapping[SetKey, Stall], now: float) -> list[SetKey]:
        """Return the connections to reset, given all that are stalled on a replaced endpoint."""
        self._renew_or_forget(stalls, now)
        previous, self._waits = self._waits, {}
        due = {}
        for connection, stall in stalls.items():
            wait = previous.get(connection)
            if wait is None or wait.since < stall.silent_since:  # a reply restarts the wait
                wait = _Wait(stall, now)
            self._waits[connection] = wait
            if wait.is_over(stall, now, has_run_out=stall.timer in self._run_out):
                due[connection] = (stall.timer, now)
        self._just_reset = due | {
            connection: (timer, reset_at)
            for connection, (timer, reset_at) in self._just_reset.items()
            if now - reset_at < _REPLY_SECONDS
        }
        return list(due)

    def _renew_or_forget(self, stalls: Mapping[SetKey, Stall], now: float) -> None:
        latest = {s.timer: s for s in sorted(stalls.values(), key=lambda stall: stall.sent_at)}
        for key, last in list(self._run_out.items()):
            # A silence that was still brief at ``last`` isn't the one that ran out the timer.
            has_replied = key in latest and last - latest[key].silent_since < _REPLY_SECONDS
            is_replaced = self._is_replaced(key.service_address, key.endpoint_ip)
            if has_replied or not is_replaced or now - last >= _RETENTION_SECONDS:
                del self._run_out[key]
            elif key in latest:
                self._run_out[key] = max(last, latest[key].sent_at)


class ResetPolicy:
    """Decides which endpoints of a Service port can lose their connections."""

    def __init__(self, node_level: FailoverLevel, removed: RemovedEndpoints) -> None:
        self._node_level = node_level
        self._removed = removed

    def is_replaced(self, destination: PortEndpoints, ip: str) -> bool:
        """Return whether stalled connections from a Service port to ``ip`` may be reset."""
        level = destination.port.failover_on(self._node_level)
        if level < FailoverLevel.EJECT or destination.serving_endpoint(ip):
            return False
        # A pod that is merely unready may only be cut off, and come back with its sessions.
        if level < FailoverLevel.FULL and not destination.is_terminating_or_gone(ip):
            return False
        # With no ready endpoint to reconnect to, the client's best chance is to keep waiting.
        return any(endpoint.ready for endpoint in destination.selected)

    def is_on_dead_node(self, destination: PortEndpoints, ip: str, dead: Ejection) -> bool:
        """Return whether all connections from a Service port to ``ip`` should be reset.

        ``dead`` holds the nodes that are confirmed dead. Only the Service's own endpoints say where
        ``ip`` runs, because any tenant's EndpointSlice can list any IP with any ``nodeName``.
        """
        if destination.port.failover_on(self._node_level) < FailoverLevel.FULL:
            return False
        endpoint = destination.listed_endpoint(ip) or self._removed.get(destination.port, ip)
        return endpoint is not None and dead.covers(endpoint)
