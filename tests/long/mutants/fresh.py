"""A pytest plugin that keeps values computed by the unmutated code out of mutmut's test runs.

mutmut imports everything once, runs all tests to learn which functions each test calls (the "stats"
run), and then forks for every mutant. Each fork would inherit import-time values and cached results
from the unmutated code. A cached function would also appear to be called only by the first test
that uses it. This plugin therefore clears the caches, and starts a new Python when needed.

It also disables mutmut's wall-clock timeout, so that results don't depend on machine load. mutmut's
CPU time limit still stops a mutant that loops forever.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
from mutmut.configuration import config as mutmut_config
from mutmut.mutation import trampoline
from mutmut.runners.harness import PytestRunner
from mutmut.state import state
from mutmut.utils.file_utils import change_cwd
from mutmut.workers import isolation

if TYPE_CHECKING:
    from collections.abc import Iterable

_called_at_import: set[str] = set()
isolation.register_timeout = lambda **_: None
# Make mutmut read the active mutant's name only from its own variable, never from os.environ.
trampoline.set_mutant_under_test(os.environ.get("MUTANT_UNDER_TEST"))
trampoline.get_mutant_under_test = lambda: trampoline._mutant_under_test or ""
_run_tests = PytestRunner.run_tests
_collected: list[pytest.Session] = []


def _run_collected(runner: PytestRunner, *, mutant_name: str | None, tests: Iterable[str]) -> int:
    """Run the tests for a mutant, and return an exit code.

    The unit tests of the mutated module run first, then those of its package, then the rest.
    Collecting tests takes longer than running them, so all mutants reuse one pytest session. Only a
    mutant whose code runs at import time gets a new process.
    """
    if mutant_name is None:
        code: int = _run_tests(runner, mutant_name=mutant_name, tests=tests)
        if not code and not _collected:
            _collected.append(_collect())
        return code
    if _is_called_at_import(mutant_name):
        argv = [sys.executable, "-m", "pytest", *_pytest_arguments()]
        return int(subprocess.run(argv, cwd="mutants", check=False).returncode != 0)
    _clear_caches()
    session = _collected[0]
    _, *packages, module, _ = mutant_name.split(".")
    directory = "/".join(["tests/unit", *packages, ""])
    prefixes = (f"{directory}test_{module}", directory)
    known = {item.nodeid: item for item in session.items}
    ordered = sorted(tests, key=lambda test: [not test.startswith(prefix) for prefix in prefixes])
    session.items = [known[test] for test in ordered]
    try:
        with change_cwd("mutants"):
            session.config.hook.pytest_runtestloop(session=session)
    except (Exception, KeyboardInterrupt):  # noqa: BLE001  pytest -x raises on the first failure
        return 1
    return int(session.testsfailed > 0)


def _pytest_arguments() -> list[str]:
    settings = mutmut_config()
    selection = settings.pytest_add_cli_args_test_selection
    return [
        "--rootdir=.",
        "--import-mode=importlib",
        "-x",
        "-s",
        *selection,
        *settings.pytest_add_cli_args,
    ]


def _collect() -> pytest.Session:
    """Create a pytest session and collect its tests without running them."""
    with change_cwd("mutants"):
        config = pytest.Config.fromdictargs({}, _pytest_arguments())
        config._do_configure()
        config.pluginmanager.unregister(name="terminalreporter")
        session = pytest.Session.from_config(config)
        config.hook.pytest_sessionstart(session=session)
        config.hook.pytest_collection(session=session)
    return session


PytestRunner.run_tests = _run_collected


def _is_called_at_import(mutant_name: str) -> bool:
    """Return whether the mutated function is assumed to run at import time.

    ``pytest_runtest_setup`` below records each import-time function as called by every test. So if
    every test is listed as a caller, the function probably runs at import time.
    """
    function = mutant_name.partition("__mutmut_")[0]
    tests = state().tests_by_mangled_function_name.get(function, ())
    return bool(tests) and len(tests) == len(state().duration_by_test)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    """Clear the caches before each pytest run."""
    _clear_caches()


def _clear_caches() -> None:
    for name, module in list(sys.modules.items()):  # noqa: TID251  only read
        if name.startswith("agent."):
            for value in vars(module).values():
                if isinstance(value, functools._lru_cache_wrapper):
                    value.cache_clear()


def pytest_collection_finish() -> None:
    """Record the functions that ran at import time."""
    _called_at_import.update(state()._stats)


def pytest_runtest_setup() -> None:
    """During the stats run, make sure that mutmut sees every function this test depends on.

    Functions that ran at import time are recorded as if the test had called them. Caches are
    cleared so that cached functions run again.
    """
    if os.environ.get("MUTANT_UNDER_TEST") == "stats":
        state()._stats.update(_called_at_import)
        _clear_caches()


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Report an interrupted run as failed, so a mutant that breaks an import counts as detected."""
    if session.exitstatus == pytest.ExitCode.INTERRUPTED:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
