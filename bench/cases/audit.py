"""Measure a round of audits in iptables mode: the periodic checks of the kernel's rules for drift.

Each audit compares a sample of the chains, and a round covers them all. The baseline is one dump of
the rules with iptables-save. On nft, these figures only apply to a node whose rules have changed
since the last round, because a quiet node isn't audited.
"""

import statistics
from collections.abc import Iterator

from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.sync.drift import sample_size
from agent.proxy.sync.scheduler import SyncPeriods
from bench import limits
from bench.harness.empty_testbed import EmptyTestbed, store, syncer
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import median, time_call

_DUMPS = 3
_LIMITS = {Backend.NFT: limits.AUDIT_OVER_SAVE_NFT, Backend.LEGACY: limits.AUDIT_OVER_SAVE_LEGACY}


def measure(scale: Scale) -> Iterator[Figure]:
    """Measure the CPU time of an audit on each backend, and the share of a core that audits use."""
    for backend, limit in _LIMITS.items():
        with EmptyTestbed(backend) as testbed:
            writer = syncer(testbed.kernel)
            testbed.call(writer.sync, store(scale.services, scale.endpoints))
            chains = writer.rules.own_count
            audits = [
                testbed.call(_audit, writer) for _ in range(chains // sample_size(chains) + 1)
            ]
            dumps = [testbed.call(time_call, testbed.kernel.save_all)[1].cpu for _ in range(_DUMPS)]

        label = f"{backend.value}, {scale.services} x {scale.endpoints}"
        audit = statistics.mean(audits)
        yield Figure(
            f"audit, {label}, vs. iptables-save",
            audit / median(dumps),
            "x",
            None if scale.quick else limit,  # a smaller cluster's sample is a larger share of it
            note=f"{audit:.2f} s of CPU vs. {median(dumps):.2f} s; {len(audits)} audits per round",
            details={"audit seconds": audits, "dump seconds": dumps},
        )
        yield Figure(f"audits, {label}, share of a core", audit / SyncPeriods().audit_period, "x")


def _audit(writer: IptablesSyncer) -> float:
    """Run all slices of an audit, and return its CPU time in seconds."""
    slices, spent = time_call(lambda: list(writer.audit()), tidy=False)
    if any(slices):
        raise RuntimeError(f"the audit found {list(filter(None, slices))}")
    return spent.cpu
