"""Hash individual iptables-legacy chains with python-iptables, in a child process.

The agent periodically checks that a sample of its chains is intact. In a large cluster, the sample
may be a few thousand rules out of 100,000, but ``iptables-legacy-save`` can only dump whole tables,
which are slow to parse. The agent can skip the dump if every sampled chain still has the hash that
it had when it was last verified.
"""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from agent.errors import KernelError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.kernel.subprocess_runner import Runner
    from agent.state.model import Family

_PROGRAM = Path(__file__).with_name("legacy_hashes_program.py")
_TIMEOUT = 60.0


def hashes(family: Family, table: str, chains: Iterable[str], runner: Runner) -> dict[str, bytes]:
    """Map each of ``chains`` that exists to a hash of its rules.

    Equal hashes mean equal rules, ignoring packet counters. If ``chains`` is empty, every chain in
    the table is mapped to ``b""``, which is a cheap way to list them.

    Raises:
        KernelError: python-iptables is unusable, or the child process failed.
    """
    library = importlib.util.find_spec("iptc")
    if library is None or library.origin is None:
        raise KernelError("python-iptables is not installed")

    directory = str(Path(library.origin).parents[1])
    argv = [sys.executable, "-I", "-S", str(_PROGRAM), directory, family.value, table]
    result = runner.run(argv, stdin="\n".join(chains), timeout=_TIMEOUT)
    if result.status:
        reason = result.err.strip().rpartition("\n")[2] or f"exit status {result.status}"
        raise KernelError(f"python-iptables cannot read {family.value} table {table}: {reason}")

    # Avoid splitlines(), which also splits at characters such as U+2028 that other programs can put
    # in chain names.
    lines = (line.rpartition(" ") for line in result.out.split("\n"))
    return {chain: bytes.fromhex(digest) for chain, _, digest in lines if chain}
