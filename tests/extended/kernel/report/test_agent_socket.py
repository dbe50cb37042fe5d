"""Check that an unprivileged process can't pose as the onenth agent."""

import contextlib
import socket

import pytest

from agent.cli.status import agent_url
from agent.diagnostics.testbed.namespaces import Namespace
from agent.report.http.local_http import LocalHttpError
from agent.report.status.agent_socket import agent_is_running, announce
from tests.support.netns.users import NOBODY, as_user, listen_on_metrics_port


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
