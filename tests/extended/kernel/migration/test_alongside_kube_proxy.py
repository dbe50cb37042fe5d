"""Test that an agent leaves a node alone while a real kube-proxy serves it."""

import concurrent.futures
import contextlib
import sys
import time
from collections.abc import Iterator

import pytest

from agent.linux.sysctl import ROUTE_LOCALNET, read_int
from agent.migration.kube_proxy_wait import wait_for_kube_proxy_to_leave
from agent.proxy.config.click_options import default_config
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import HOST_IPS, NFTABLES, Host
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import DEADLINE, stays, until

WAITING = "kube-proxy is running, waiting for it to stop"
#: Keeps an agent's ports apart from those of the other proxy, so that it can become ready.
OTHER_PORTS = ("--healthz-bind-address=127.0.0.1:9256", "--metrics-bind-address=127.0.0.1:9249")


@pytest.fixture(name="kube_proxy")
def _kube_proxy(host: Host) -> Iterator[KubeProxy]:
    """A kube-proxy in nftables mode that isn't running yet."""
    proxy = KubeProxy(host.namespace, host.directory, host.api, mode="nftables")
    with contextlib.closing(proxy):
        yield proxy


def tables_and_ports(host: Host) -> tuple[str, list[str]]:
    # ss also prints each accept queue's length, which changes whenever the agent polls kube-proxy.
    listeners = host.namespace.run(["ss", "-Hltn"]).stdout.splitlines()
    addresses = sorted(line.split()[3] for line in listeners)
    return host.namespace.run(["nft", "list", "tables"]).stdout, addresses


@pytest.mark.parametrize("backend", [NFTABLES, "nft"])
def test_starting_and_stopping_the_agent_changes_nothing(
    host: Host, kube_proxy: KubeProxy, backend: str
) -> None:
    kube_proxy.start()
    before = tables_and_ports(host)

    agent = host.agent(*OTHER_PORTS, backend=backend).launch()
    agent.wait_logged(WAITING)

    assert stays(lambda: tables_and_ports(host) == before, 2)
    assert (agent.stop(), tables_and_ports(host)) == (0, before)


def test_init_changes_nothing(host: Host, kube_proxy: KubeProxy) -> None:
    kube_proxy.start()
    before = tables_and_ports(host)

    run_onenth(host.namespace, "init", "--conntrack-max-per-core=0", check=True)

    assert (tables_and_ports(host), host.namespace.call(read_int, ROUTE_LOCALNET)) == (before, 0)


def test_kube_proxy_is_found_at_the_address_in_the_shared_configuration(host: Host) -> None:
    address = f"{HOST_IPS[0]}:9249"
    settings = {"metricsBindAddress": address}
    proxy = KubeProxy(host.namespace, host.directory, host.api, settings=settings)
    with contextlib.closing(proxy):
        proxy.launch()
        until(lambda: proxy.get("/proxyMode", 9249, HOST_IPS[0]).status == 200)

        host.agent("--metrics-bind-address", address).launch().wait_logged(WAITING)


def test_the_wait_lasts_until_kube_proxy_has_been_gone_for_long_enough(
    host: Host, kube_proxy: KubeProxy
) -> None:
    absence = 3.0
    deadline = time.monotonic() + DEADLINE
    arguments = default_config(), lambda: time.monotonic() > deadline, absence
    kube_proxy.start()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        wait = pool.submit(lambda: host.namespace.call(wait_for_kube_proxy_to_leave, *arguments))
        assert stays(lambda: not wait.done(), absence + 1)
        kube_proxy.stop()
        assert stays(lambda: not wait.done(), 0.5)
        assert wait.result()


@pytest.mark.parametrize(("backend", "failover"), [(NFTABLES, "none"), ("nft", "eject")])
def test_a_restarted_agent_keeps_its_tables_up_to_date(
    host: Host, kube_proxy: KubeProxy, backend: str, failover: str
) -> None:
    """Each case leaves only one of the agent's two tables behind."""
    agent = host.agent("--failover", failover, backend=backend).start()
    agent.stop()
    kube_proxy.start()
    host.api.put(service("web", "10.97.0.1"), endpoint_slice("web", endpoint("10.64.0.21")))

    agent.launch()

    until(lambda: "10.64.0.21" in str(agent.tables()), what=agent.recent_log)


def test_the_table_that_survives_a_cleanup_does_not_count(
    host: Host, kube_proxy: KubeProxy
) -> None:
    host.agent("--nodeport-addresses=all,localhost", backend=NFTABLES).start().stop()
    kube_proxy.start()
    run_onenth(host.namespace, "cleanup", check=True)
    assert "onenth-loopback" in tables_and_ports(host)[0]

    host.agent(backend=NFTABLES).launch().wait_logged(WAITING)


def test_another_agent_is_not_waited_for(host: Host) -> None:
    host.agent("--failover=none").start()

    second = host.agent("--failover=none", *OTHER_PORTS).launch()

    second.wait_logged("synced")


@pytest.mark.parametrize("port", [10249, 10256])
def test_another_server_on_a_port_of_kube_proxy_is_not_waited_for(host: Host, port: int) -> None:
    """Cilium, for one, can serve kube-proxy's health checks."""
    argv = [sys.executable, "-m", "http.server", str(port), "--directory", str(host.directory)]
    with host.namespace.popen(argv) as server, contextlib.ExitStack() as stack:
        stack.callback(server.kill)
        until(lambda: any(item.endswith(f":{port}") for item in tables_and_ports(host)[1]))

        host.agent().launch().wait_logged("synced")
