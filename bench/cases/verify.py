"""Compare the CPU time of ``onenth verify`` with that of ``iptables-save`` on the same rules.

``onenth verify`` checks a node's rules for problems. It has to read them all, so iptables-save is a
lower bound on its cost.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from agent.modes.iptables.kernel.backend_choice import Backend
from bench import limits
from bench.harness.empty_testbed import TIMEOUT, EmptyTestbed, store, syncer
from bench.harness.figures import Figure
from bench.harness.timing import median, time_call

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.scale import Scale

_ROUNDS = 9


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the median CPU time ratio on a node with 6,700 Services (about 215,000 rules).

    A quick run skips this benchmark, because Python's startup time would dominate with fewer rules.
    """
    if scale.quick:
        return
    with EmptyTestbed(Backend.NFT) as testbed:
        testbed.namespace.run(["ip", "route", "add", "default", "dev", "lo"])
        testbed.call(syncer(testbed.kernel, Backend.NFT).sync, store(6700, scale.endpoints))

        def seconds(*argv: str) -> float:
            return time_call(lambda: testbed.namespace.run(argv, timeout=TIMEOUT))[1].cpu

        samples = [
            (seconds(sys.executable, "-m", "agent", "verify"), seconds("iptables-nft-save"))
            for _ in range(_ROUNDS)
        ]
    verify, save = map(median, zip(*samples, strict=True))
    note = f"{verify:.1f} s of CPU vs. {save:.1f} s"
    name = "verify, nft, 215,000 rules, vs. iptables-save"
    ratio = median([own / bare for own, bare in samples])
    yield Figure(name, ratio, "x", limits.VERIFY_OVER_SAVE, note=note)
