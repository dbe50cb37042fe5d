"""Connections while rules change under them: a packet meets a complete Service or none."""

from __future__ import annotations

import itertools
import time
from typing import TYPE_CHECKING

import pytest

from agent.testbed.testbed import NODE_IPS
from tests.fakes.objects import cluster as crowd
from tests.kernel.running import BACKENDS, NFTABLES, until
from tests.kernel.shapes import endpoint, endpoint_slice, port, service, terminating

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.kernel.smallcluster import SmallCluster

STILL, ROLLING = "10.97.4.1", "10.97.4.2"


@pytest.mark.parametrize(
    ("backend", "layout"),
    [("nft", "flat"), ("nft", "tree"), ("legacy", "tree"), (NFTABLES, "flat")],
)
def test_no_connection_fails_while_rules_change(
    clusters: Callable[[str, str], SmallCluster], backend: str, layout: str
) -> None:
    """No connection fails while eighty Services change and one Service replaces its pods.

    This covers an unchanged Service and the Service with the rollout. Established connections to
    removed endpoints keep working.
    """
    cluster = clusters(backend, layout)
    bed, api = cluster.bed, cluster.api
    pods = [endpoint(pod.ips[0]) for pod in bed.pods]
    pairs = itertools.cycle(itertools.combinations(pods, 2))
    others = list(crowd(80, 3))
    syncs = len(cluster.agent.logged("synced", family="IPv4"))
    with cluster.putting(
        service("still", STILL, type="NodePort", ports=[port(node_port=31500)]),
        endpoint_slice("still", *pods),
        service("rolling", ROLLING),
        endpoint_slice("rolling", *next(pairs)),
        *others,
    ):
        with (
            bed.start_client(bed.client, ROLLING, 80, count=60, hold=True) as held,
            bed.start_client(bed.client, STILL, 80, count=1500, concurrency=4, interval=0.02) as a,
            bed.start_client(
                bed.client, ROLLING, 80, count=1500, concurrency=4, interval=0.02
            ) as b,
        ):
            opened = held.tally()
            number = 0

            def churn() -> bool:
                nonlocal number
                number += 1
                api.put(endpoint_slice("rolling", *next(pairs)))
                for obj in others[number % 4 :: 7]:
                    name = obj["metadata"]["name"]
                    if number % 3:
                        api.put({**obj, "endpoints": obj.get("endpoints", [])[number % 2 :]})
                    else:
                        api.delete(obj["kind"], name)
                return a.process.poll() is not None and b.process.poll() is not None

            until(churn)
            still, rolling, last = a.tally(), b.tally(), held.ask()
        rounds = len(cluster.agent.logged("synced", family="IPv4")) - syncs

    assert (still.answered, still.failures) == (1500, {})
    assert (rolling.answered, rolling.failures) == (1500, {})
    assert last.answers == opened.answers
    assert last.failures == {}
    assert rounds > 30


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_no_connection_fails_while_local_pods_are_replaced(
    clusters: Callable[[str, str], SmallCluster], backend: str
) -> None:
    """With externalTrafficPolicy Local each pod in turn is the node's only one, then terminates.

    While the only pod terminates, it still gets new connections, until the next pod is ready.
    """
    cluster = clusters(backend, "flat")
    bed, api = cluster.bed, cluster.api
    pods = [pod.ips[0] for pod in bed.pods]
    balancer = "203.0.113.90"
    local = service(
        "local", "10.97.4.3", type="LoadBalancer", ports=[port(node_port=31501)],
        ingress=[balancer], externalTrafficPolicy="Local",
    )  # fmt: skip
    states = itertools.cycle(
        state
        for old, new in zip(pods, [*pods[1:], pods[0]], strict=True)
        for state in (
            [endpoint(old)],
            [terminating(old)],
            [terminating(old), endpoint(new)],
        )
    )
    with (
        cluster.putting(local, endpoint_slice("local", *next(states))),
        bed.start_client(
            bed.client, NODE_IPS[0], 31501, count=800, concurrency=4, interval=0.01
        ) as a,
        bed.start_client(bed.client, balancer, 80, count=800, concurrency=4, interval=0.01) as b,
    ):
        syncs = len(cluster.agent.logged("synced", family="IPv4"))

        def replace() -> bool:
            api.put(endpoint_slice("local", *next(states)))
            time.sleep(0.05)
            return a.process.poll() is not None and b.process.poll() is not None

        until(replace)
        tallies = a.tally(), b.tally()
        syncs = len(cluster.agent.logged("synced", family="IPv4")) - syncs

    assert [(tally.answered, tally.failures) for tally in tallies] == [(800, {})] * 2
    assert syncs >= 9
