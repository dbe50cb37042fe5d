"""Check that an unprivileged process can't pose as the onenth agent or as kube-proxy."""

from __future__ import annotations

import contextlib
import os
import socket
from typing import TYPE_CHECKING

import pytest

from agent.cli.status import agent_url
from agent.linux.agent_socket import agent_is_running, announce, kube_proxy_is_running
from agent.linux.local_http import LocalHttpError
from agent.migration.kube_proxy_status import read_kube_proxy_status

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.diagnostics.testbed.namespaces import Namespace

NOBODY = 65534


@contextlib.contextmanager
def as_user(user: int) -> Iterator[None]:
    """Switch the effective UID for the ``with`` block. A non-root UID also drops capabilities."""
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


def listen_on_metrics_port(user: int, ip: str = "") -> socket.socket:
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    with as_user(user):
        return socket.create_server((ip, 10249), family=family)


@pytest.mark.parametrize("user", [0, NOBODY])
def test_only_a_privileged_process_counts_as_an_agent(namespace: Namespace, user: int) -> None:
    """An agent announces itself by joining a netlink group, which requires CAP_NET_ADMIN."""
    with contextlib.ExitStack() as announcements:

        def enter() -> None:
            with as_user(user):
                announcements.enter_context(announce())

        namespace.call(enter)

        assert namespace.call(agent_is_running) is (user == 0)
    assert not namespace.call(agent_is_running)


def test_an_unprivileged_process_cannot_send_to_any_netfilter_socket(namespace: Namespace) -> None:
    """The kernel keeps it from sending the agent a request, or a client a forged reply."""

    def send_to_agent() -> None:
        with announce() as member, as_user(NOBODY):
            assert member is not None
            with socket.socket(member.family, member.type, member.proto) as sender:
                sender.sendto(b"audit", (member.getsockname()[0], 0))

    with pytest.raises(PermissionError):
        namespace.call(send_to_agent)


@pytest.mark.parametrize("user", [0, NOBODY])
def test_only_a_root_listener_counts_as_kube_proxy(namespace: Namespace, user: int) -> None:
    """Any user can bind kube-proxy's metrics port, so a listener alone proves nothing."""
    with namespace.call(listen_on_metrics_port, user):
        assert namespace.call(kube_proxy_is_running) is (user == 0)


def test_status_does_not_query_a_port_owned_by_another_user(namespace: Namespace) -> None:
    with (
        namespace.call(listen_on_metrics_port, NOBODY),
        pytest.raises(LocalHttpError, match="user 65534 is listening"),
    ):
        namespace.call(agent_url, "127.0.0.1:10249", "metricsBindAddress")


@pytest.mark.parametrize("ip", ["127.0.0.2", "::"])
def test_status_ignores_another_users_listener_on_a_different_ip(
    namespace: Namespace, ip: str
) -> None:
    namespace.run(["ip", "link", "set", "lo", "up"])
    with (
        namespace.call(listen_on_metrics_port, NOBODY, ip),
        namespace.call(listen_on_metrics_port, 0, "127.0.0.1"),
    ):
        url = namespace.call(agent_url, "127.0.0.1:10249", "metricsBindAddress")

    assert url == "http://127.0.0.1:10249"


def test_a_rollback_queries_roots_listener_even_if_another_user_has_loopback(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listeners never respond, so the error shows which one was queried."""
    monkeypatch.setattr("agent.migration.kube_proxy_status._TIMEOUT_SECONDS", 0.01)
    namespace.run(["ip", "link", "set", "lo", "up"])
    namespace.run(["ip", "address", "add", "192.0.2.1", "dev", "lo"])
    with (
        namespace.call(listen_on_metrics_port, NOBODY, "127.0.0.1"),
        namespace.call(listen_on_metrics_port, 0, "192.0.2.1"),
        pytest.raises(LocalHttpError, match=r"GET http://192\.0\.2\.1:10249"),
    ):
        namespace.call(read_kube_proxy_status, 10249)
