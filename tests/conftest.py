"""Setup shared by all tests: the Hypothesis profile, a clean environment and common fixtures."""

import gc
import os
import signal
import threading
import time
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from agent import logs
from tests.support import user_env

pytest_plugins = ["tests.support.netns.fixtures", "tests.support.sampling"]

#: Name prefixes of the agent's threads that nothing joins, so they can outlive a test.
DETACHED_THREADS = ("watch-", "manifests", "nodes", "event", "failover-table")
THREAD_EXIT_SECONDS = 2.0

# Disable Hypothesis's timing checks, so that property tests don't fail on a slow machine.
settings.register_profile(
    "onenth", deadline=None, max_examples=100, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("onenth")


@pytest.hookimpl(trylast=True)  # Let pytest read variables like NO_COLOR before we remove them.
def pytest_configure(config: pytest.Config) -> None:
    # If pytest runs as a background shell job, SIGINT may be ignored, and every subprocess would
    # inherit that. Restore the handler so that tests can interrupt their subprocesses.
    signal.signal(signal.SIGINT, signal.default_int_handler)

    # Remove environment variables that would affect the tests, but save a copy for the few tests
    # that need them. With pytest-xdist, do this only in the workers: if the controller removed the
    # variables, the workers would inherit nothing to save.
    if hasattr(config, "workerinput") or not config.getoption("numprocesses", None):
        user_env.isolate_environment()

    # Let kube-apiserver, Helm and the other Go programs trade memory for CPU time.
    os.environ.setdefault("GOGC", "400")

    # The agent's logger configures structlog on first use, unless structlog is already configured.
    # Trigger that now. Otherwise, a test that captures logs could mark structlog as configured
    # first, and the agent's settings would be skipped.
    logs.get().debug("the tests begin")


def pytest_collection_finish() -> None:
    # Keep full garbage collections from rescanning all imported modules and collected tests.
    gc.freeze()


@pytest.fixture(autouse=True)
def _join_detached_threads() -> Iterator[None]:
    """Wait for the agent threads that a test started, so that they can't log into the next test.

    The wait is bounded because a stopped watch stays blocked for as long as a shared API server
    keeps its connection open. Such a thread logs nothing when it wakes up.
    """
    existing = set(threading.enumerate())
    yield
    deadline = time.monotonic() + THREAD_EXIT_SECONDS
    for thread in set(threading.enumerate()) - existing:
        if thread.name.startswith(DETACHED_THREADS) and thread.is_alive():
            thread.join(deadline - time.monotonic())
