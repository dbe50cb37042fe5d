"""Cluster sizes and sample counts for a full benchmark run and for a ``--quick`` one.

Most pass/fail limits in ``bench.limits`` are defined for 5,000 Services with ten endpoints each. A
quick run uses fewer Services, and ``Scale.of`` scales a limit down to match.
"""

import dataclasses

from bench import limits

#: The cluster size that the limits are defined for: Services, and endpoints per Service.
SERVICES, ENDPOINTS = 5000, 10


@dataclasses.dataclass(frozen=True)
class Scale:
    """The cluster sizes, sample counts and size-dependent limits of one run.

    Below, nft and legacy are the two iptables backends. A *first sync* is the agent writing all
    rules to an empty node.

    Attributes:
        quick: Whether this is a ``--quick`` run.
        services: The number of Services in most benchmarks.
        endpoints: The number of endpoints per Service.
        bare_times: A first sync on legacy may use at most this many times the CPU time of running
            iptables-restore directly on the same input.
        growth: A small and a large Service count, for measuring how a first sync scales.
        runs: How many times to measure a first sync, both on the nft backend and in the separate
            nftables proxy mode. The median is reported.
        legacy_runs: How many times to measure a first sync and its baseline on legacy.
        python: A small and a large Service count, for measuring how the agent's own CPU time per
            change (excluding iptables-restore) scales.
        packets: The number of Services in ``bench.cases.packets``.
        turns: The number of samples of the agent's own CPU time for each kind of change. The
            algorithm and failover benchmarks take half as many samples.
        samples: How many times to measure an endpoint change and its baseline on nft.
        other_samples: Like ``samples``, for each other kind of change.
        legacy_samples: How many times to measure an endpoint change on legacy. Despite its name,
            this count is also used for nftables mode.
        singles: The number of isolated changes that ``bench.cases.storm`` makes before its burst of
            changes. The cheapest is the baseline.
        storm: The number of endpoint changes in the burst.
        storm_seconds: The duration of the burst.
        churn_seconds: How long ``bench.cases.churn`` and ``bench.cases.sizing`` change endpoints at
            a steady rate.
        sizing: The numbers of Services in ``bench.cases.sizing``, in ascending order.
        idle_seconds: How long the benchmarks measure an idle proxy. In a full run, this is
            one sync period, so that it includes each proxy's periodic work.
        rounds: The maximum number of batches of UDP flows that ``bench.cases.packets`` sends to
            each kind of destination.
        seed: Determines the Services of the mixed cluster.
    """

    quick: bool
    services: int
    endpoints: int
    bare_times: float
    growth: tuple[int, int]
    runs: int
    legacy_runs: int
    python: tuple[int, int]
    packets: int
    turns: int
    samples: int
    other_samples: int
    legacy_samples: int
    singles: int
    storm: int
    storm_seconds: float
    churn_seconds: int
    sizing: tuple[int, ...]
    idle_seconds: int
    rounds: int
    seed: int = 1

    def of(self, fixed: float, whole: float) -> float:
        """Scale a limit linearly to this run's number of Services.

        Args:
            fixed: The part of the limit that doesn't depend on the number of Services.
            whole: The limit at 5,000 Services, including ``fixed``.
        """
        return fixed + (whole - fixed) * self.services / SERVICES


QUICK = Scale(
    quick=True,
    services=1000,
    endpoints=ENDPOINTS,
    bare_times=limits.FIRST_SYNC_OVER_BARE_QUICK,
    growth=(250, 1000),
    runs=3,
    legacy_runs=15,
    python=(100, 1000),
    packets=1000,
    turns=24,
    samples=21,
    other_samples=9,
    legacy_samples=21,
    singles=2,
    storm=100,
    storm_seconds=2.0,
    churn_seconds=3,
    sizing=(1000,),
    idle_seconds=2,
    rounds=16,
)
FULL = Scale(
    quick=False,
    services=SERVICES,
    endpoints=ENDPOINTS,
    bare_times=limits.FIRST_SYNC_OVER_BARE,
    growth=(1000, 10_000),
    runs=3,
    legacy_runs=27,
    python=(100, 10_000),
    packets=10_000,
    turns=50,
    samples=200,
    other_samples=25,
    legacy_samples=9,
    singles=3,
    storm=1000,
    storm_seconds=10,
    churn_seconds=30,
    sizing=(100, 1000, SERVICES),
    idle_seconds=30,
    rounds=40,
)
