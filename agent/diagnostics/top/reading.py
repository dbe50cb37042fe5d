"""The result of ``onenth top``, which the kubectl plugin reads too."""

import msgspec

from agent.diagnostics.top.statistics import Row
from agent.report.status.document import FailingService


class Reading(msgspec.Struct, frozen=True):
    """A snapshot of the connection statistics of all Service ports.

    Attributes:
        seconds: The time since the previous reading, or 0 for the first.
        rows: The statistics for each Service port.
        hidden: The number of Service ports that were left out, counted in each IP family.
        failing_services: The Service ports at which connections failed in the last minute.
    """

    seconds: float
    rows: list[Row]
    hidden: int = 0
    failing_services: tuple[FailingService, ...] = ()
