"""The fixture that the tests of the reporters share."""

import pytest

from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import dual
from tests.support.report.reporting_harness import ReportingHarness


@pytest.fixture(name="harness")
def _harness() -> ReportingHarness:
    """Return a harness that has synced one dual-stack Service with two IPv4 endpoints."""
    harness = ReportingHarness()
    harness.list_all(dual(), cluster.endpoint_slice("10.64.0.1", "10.64.0.2"))
    return harness
