"""Tests that no connection fails during syncs: packets must never see a half-updated Service."""

import contextlib
import itertools
from collections.abc import Callable, Iterator

import pytest

from agent.diagnostics.testbed.testbed import NODE_IPS
from tests.support.netns.connections import no_connection_fails
from tests.support.netns.running import NFTABLES
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import (
    endpoint,
    endpoint_slice,
    generated_cluster,
    port,
    service,
    terminating,
)
from tests.support.wait import until

STABLE_IP, ROLLING_IP = "10.97.4.1", "10.97.4.2"


@contextlib.contextmanager
def until_synced(cluster: SmallCluster) -> Iterator[None]:
    """Wait at the end of the block until the agent has finished another sync."""

    def syncs() -> int:
        return len(cluster.agent.logged("synced", family="IPv4"))

    before = syncs()
    yield
    until(lambda: syncs() > before, what=cluster.agent.recent_log)


@pytest.mark.parametrize(
    ("backend", "layout"), [("nft", "flat"), ("legacy", "tree"), (NFTABLES, "flat")]
)
def test_no_connection_fails_while_rules_change(
    clusters: Callable[[str, str], SmallCluster], backend: str, layout: str
) -> None:
    """One Service keeps replacing its pods, while there is churn among 80 background Services.

    Clients connect to both the Service with the rollout and one that never changes. Established
    connections to removed endpoints must keep working too.
    """
    cluster = clusters(backend, layout)
    testbed, api = cluster.testbed, cluster.api
    pods = [endpoint(pod.ips[0]) for pod in testbed.pods]
    pairs = itertools.cycle(itertools.combinations(pods, 2))
    background = list(generated_cluster(80, 3))
    objects = (
        service("still", STABLE_IP, type="NodePort", ports=[port(node_port=31500)]),
        endpoint_slice("still", *pods),
        service("rolling", ROLLING_IP),
        endpoint_slice("rolling", *next(pairs)),
    )

    def change(number: int) -> None:
        api.put(endpoint_slice("rolling", *next(pairs)))
        for obj in background[number % 4 :: 7]:
            if number % 3:
                api.put({**obj, "endpoints": obj.get("endpoints", [])[number % 2 :]})
            else:
                api.delete(obj["kind"], obj["metadata"]["name"])

    with (
        cluster.putting(*objects, *background),
        no_connection_fails(testbed, (ROLLING_IP, 80), (STABLE_IP, 80)),
    ):
        for number in range(40):
            with until_synced(cluster):
                change(number)


@pytest.mark.parametrize("backend", ["nft", NFTABLES, "legacy"])
def test_no_connection_fails_while_local_pods_are_replaced(
    clusters: Callable[[str, str], SmallCluster], backend: str
) -> None:
    """The only pod of a Service with ``externalTrafficPolicy: Local`` is replaced repeatedly.

    The terminating pod must keep getting new connections until its replacement is ready.
    """
    cluster = clusters(backend, "flat")
    testbed, api = cluster.testbed, cluster.api
    pods = [pod.ips[0] for pod in testbed.pods]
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
        no_connection_fails(testbed, (NODE_IPS[0], 31501), (balancer, 80)),
    ):
        for state in itertools.islice(states, 27):
            with until_synced(cluster):
                api.put(endpoint_slice("local", *state))
