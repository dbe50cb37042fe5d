"""Check that an unprivileged process can't pose as kube-proxy."""

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.migration.kube_proxy_process import MetricsServer, kube_proxy_is_running
from tests.support.netns.users import NOBODY, listen_on_metrics_port


@pytest.mark.parametrize("user", [0, NOBODY])
def test_only_a_root_listener_counts_as_kube_proxy(namespace: Namespace, user: int) -> None:
    """Any user can bind kube-proxy's metrics port, so a listener alone proves nothing."""
    with namespace.call(listen_on_metrics_port, user):
        assert namespace.call(kube_proxy_is_running) is (user == 0)


def test_a_rollback_queries_roots_listener_even_if_another_user_has_loopback(
    namespace: Namespace,
) -> None:
    namespace.run(["ip", "link", "set", "lo", "up"])
    namespace.run(["ip", "address", "add", "192.0.2.1", "dev", "lo"])
    with (
        namespace.call(listen_on_metrics_port, NOBODY, "127.0.0.1"),
        namespace.call(listen_on_metrics_port, 0, "192.0.2.1"),
    ):
        assert namespace.call(MetricsServer, 10249).url == "http://192.0.2.1:10249"
