"""The one record of how syncs are going.

The main loop writes it. The scheduler, the health checks and the status read it, from any thread.
"""

import time
from collections.abc import Callable, Iterable

from agent.addresses import Family
from agent.proxy.cluster.objects import REQUIRED_KINDS


class FamilyProgress:
    """How one IP family's syncs are going. Its ``FamilyLoop`` writes this.

    Attributes:
        has_services: Whether the family had any Services at the last sync request.
        requested_at: The Unix time of that request, or of startup.
        pending_since: The monotonic time of the oldest change that isn't synced yet, if any.
        has_drift: Whether another program has changed the rules, and they await a repair.
        failures: The number of failed syncs since the last success.
        is_synced: Whether at least one sync has succeeded.
        synced_at: The Unix time of the last success, or of startup.
        has_quarantined: Whether that sync left out Services that the kernel had rejected.
    """

    def __init__(self, monotonic: Callable[[], float], wall: Callable[[], float]) -> None:
        self.has_services = True
        self.requested_at = self.synced_at = wall()
        self.pending_since: float | None = None
        self.has_drift = False
        self.failures = 0
        self.is_synced = False
        self.has_quarantined = False
        self._monotonic = monotonic
        self._wall = wall

    def requested(self, *, has_services: bool) -> None:
        """Record that a sync is needed, or is starting."""
        self.has_services = has_services
        self.requested_at = self._wall()
        if self.pending_since is None:
            self.pending_since = self._monotonic()

    def drift_found(self) -> None:
        """Record that the rules need a repair."""
        self.has_drift = True

    def failed(self) -> None:
        """Record a failed sync."""
        self.failures += 1

    def succeeded(self, *, has_quarantined: bool) -> None:
        """Record a successful sync, which has covered all changes and all drift."""
        self.has_quarantined = has_quarantined
        self.synced_at = self._wall()
        self.is_synced = True
        self.has_drift = False
        self.failures = 0
        self.pending_since = None


class Progress:
    """How syncs are going on this node.

    Attributes:
        unlisted: The kinds whose initial list hasn't arrived. The ``Controller`` writes this.
        families: The progress of each IP family that the agent serves, with IPv4 first.
        monotonic: The clock for durations.
        wall: The clock for timestamps.
    """

    def __init__(
        self,
        families: Iterable[Family],
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.unlisted = set(REQUIRED_KINDS)
        self.families = {
            family: FamilyProgress(monotonic, wall)
            for family in sorted(families, key=lambda family: family.value)
        }
        self.monotonic = monotonic
        self.wall = wall
