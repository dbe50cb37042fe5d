"""Run the documented commands that are slow, need internet access or load kernel modules."""

import re

import pytest

from e2e.framework.scenarios import HOST_COMMANDS
from e2e.framework.shell import run
from tests.support.deploy.doc_commands import find_command
from tests.support.paths import ROOT

_TIMEOUT_SECONDS = 60 * 60  # "make failover-report" takes about 20 minutes


@pytest.mark.timeout(_TIMEOUT_SECONDS)
@pytest.mark.parametrize("pattern", HOST_COMMANDS)
def test_documented_host_command_succeeds(pattern: str) -> None:
    """Each command prints the expected output and, except for benchmarks, exits with status 0.

    A benchmark's exit status is ignored because a busy machine can miss the performance targets.
    """
    # Unset the variables through which the arguments of 'make e2e' would leak into a nested make.
    argv = (
        "env",
        "-u",
        "MAKEFLAGS",
        "-u",
        "PYTEST_ARGS",
        "-u",
        "TESTS",
        *find_command(pattern).split(),
    )

    is_benchmark = pattern.startswith(("make bench", "make failover-report"))
    result = run(*argv, cwd=ROOT, timeout=_TIMEOUT_SECONDS, check=not is_benchmark)

    print(result.stdout)  # noqa: T201  shown after a failure, and with -s
    assert re.search(HOST_COMMANDS[pattern], result.stdout + result.stderr), result.stderr
