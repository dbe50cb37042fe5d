"""Measure the memory of the agent, with the official client and both IP families."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from bench.daemon import Cluster, peak, resident
from bench.figures import Figure
from tests.kernel.running import NFTABLES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.daemon import Clusters
    from bench.scale import Scale

FEW = 10
_SMALL, _LARGE = 62.0, 150.0


def measure(scale: Scale, clusters: Clusters) -> Iterator[Figure]:
    """Measure the resident memory after the first sync, in a small and in a large cluster."""
    cluster = clusters.of(scale.services, scale.endpoints)
    cluster.launch()
    agent = clusters.of(FEW, scale.endpoints).agent()
    yield Figure(
        f"resident after the first sync, {FEW} x {scale.endpoints}",
        resident(agent),
        "MB",
        _SMALL,
        note=f"peak {peak(agent):.0f} MB",
    )
    size = f"{scale.services} x {scale.endpoints}"
    agent = cluster.agent()
    note = f"peak {peak(agent):.0f} MB"
    scaling_note = scale.note(_SMALL, _LARGE, "MB")
    yield Figure(
        f"resident after the first sync, {size}",
        resident(agent),
        "MB",
        scale.of(_SMALL, _LARGE),
        note=f"{note}; {scaling_note}" if scaling_note else note,
    )
    if scale.quick:
        return
    with contextlib.closing(Cluster(scale.services, scale.endpoints, NFTABLES)) as nft_cluster:
        nftables, iptables = resident(nft_cluster.agent()), resident(agent)
    name = f"resident, nftables mode over iptables mode, {size}"
    yield Figure(name, nftables / iptables, "x", 1.0, note=f"{nftables:.0f} MB")
    agent = cluster.restart()
    yield Figure(
        f"resident after a start over live rules, {size}",
        resident(agent),
        "MB",
        _LARGE,
        note=f"peak {peak(agent):.0f} MB",
    )
