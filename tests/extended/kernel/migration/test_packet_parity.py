"""Run the packet tests of tests/kernel against a real kube-proxy in nftables mode.

This confirms that the behavior which those tests expect of onenth is kube-proxy's.
"""

from collections.abc import Callable

import pytest

from tests.kernel.proxy import test_services, test_traffic_policies  # noqa: TID251 (reuses the tests)
from tests.support.netns.running import KUBE_PROXY
from tests.support.netns.small_cluster import SmallCluster


@pytest.mark.parametrize(
    "test",
    [
        test_services.test_every_endpoint_gets_its_share,
        test_services.test_a_pod_reaches_itself_through_its_own_service,
        test_services.test_a_client_stays_with_its_endpoint,
        test_services.test_source_ranges_filter_only_the_load_balancer_address,
    ],
)
def test_kube_proxy_has_the_same_service_features(
    clusters: Callable[[str, str], SmallCluster], test: Callable[..., None]
) -> None:
    test(clusters(KUBE_PROXY, "flat"), family=0)


def test_kube_proxy_has_the_same_traffic_policies(
    clusters: Callable[[str, str], SmallCluster],
) -> None:
    test_traffic_policies.test_each_combination_has_the_documented_outcome(
        clusters, KUBE_PROXY, "flat"
    )
