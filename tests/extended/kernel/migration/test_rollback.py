"""Test rolling back from onenth to a real kube-proxy with ``onenth cleanup --keep-kube-proxy``.

The command waits until kube-proxy has taken over the node, and only then removes onenth's rules.
"""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from agent.migration.rollback import wait_for_kube_proxy
from tests.long.faults.tools import Tools
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import HOST_IPS, NFTABLES, Host, add_flows, flows, iptables, tables
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE, until

CLEANUP = ("cleanup", "--keep-kube-proxy")
DNS, NODE_PORT = "10.97.0.53", 30053
POD, FORMER_POD = "10.64.0.21", "10.64.0.22"


@pytest.fixture(autouse=True)
def _ipv4_service(host: Host) -> None:
    """Give every test a UDP NodePort Service whose only endpoint is ``POD``."""
    ports = [port(53, protocol="UDP", node_port=NODE_PORT)]
    host.api.put(
        service("dns", DNS, type="NodePort", ports=ports),
        endpoint_slice("dns", endpoint(POD), ports=[{"name": "", "port": 53, "protocol": "UDP"}]),
    )


@contextlib.contextmanager
def kube_proxy(host: Host, *, broken: str = "", **options: Any) -> Iterator[KubeProxy]:
    """Provide a kube-proxy that isn't running yet. ``broken`` names a binary that always fails."""
    with contextlib.closing(
        KubeProxy(host.namespace, host.directory, host.api, **options)
    ) as proxy:
        if broken:
            binary = proxy.config.with_name(broken)
            binary.unlink()
            binary.symlink_to("/bin/false")
        yield proxy


def onenth_tables(host: Host) -> list[str]:
    lines = host.namespace.run(["nft", "list", "tables"]).stdout.splitlines()
    return [line for line in lines if line.endswith((" onenth", " onenth-failover"))]


def roll_back(host: Host, *options: str) -> str:
    """Run the cleanup command, which must succeed, and return its stdout."""
    return run_onenth(
        host.namespace, *CLEANUP, f"--timeout={DEADLINE}", *options, check=True
    ).stdout


def assert_refused(host: Host, reason: str) -> None:
    """Assert that the cleanup command fails with ``reason`` and leaves onenth's tables in place."""
    before = onenth_tables(host)
    result = run_onenth(host.namespace, *CLEANUP, "--timeout=0")
    assert result.returncode == 1
    assert reason in " ".join(result.stderr.split())
    assert onenth_tables(host) == before != []


def test_a_running_agent_is_not_mistaken_for_kube_proxy(host: Host) -> None:
    host.agent().start()
    assert_refused(host, "the onenth agent is still running")


def test_onenths_iptables_rules_are_not_mistaken_for_kube_proxy(host: Host) -> None:
    host.agent().start().stop()
    assert_refused(host, "nothing is listening on kube-proxy's metrics port 10249")


def test_a_kube_proxy_whose_table_was_deleted_has_not_taken_over(host: Host) -> None:
    host.agent(backend=NFTABLES).start().stop()
    with kube_proxy(host, mode="nftables") as proxy:
        proxy.start()
        host.namespace.run(["nft", "delete table ip kube-proxy"])
        assert_refused(host, "kube-proxy has not written its IPv4 rules")


def test_unreadable_iptables_rules_are_no_proof_that_nothing_depends_on_them(host: Host) -> None:
    host.agent(backend="legacy").start().stop()
    tools = Tools(host.directory / "tools")
    argv = [*tools.prefix, sys.executable, "-m", "agent", *CLEANUP, "--timeout=0"]
    with kube_proxy(host, mode="nftables", backend="nft") as proxy:
        proxy.start()
        host.namespace.run(["nft", "delete table ip kube-proxy"])
        with tools.doing('[ "$2" = --version ] || { echo Cannot allocate memory >&2; exit 1; }'):
            result = host.namespace.run(argv, check=False)

    assert result.returncode == 1
    assert "nothing was removed" in result.stderr


def test_kube_proxy_must_sync_both_families_of_a_dual_stack_cluster(host: Host) -> None:
    host.api.put(service("web", "fd00:97::1"), endpoint_slice("web", endpoint("fd00:64::21")))
    host.agent().start().stop()
    with kube_proxy(host, broken="ip6tables-restore") as proxy:
        proxy.launch()
        synced = 'rules_last_timestamp_seconds{ip_family="IPv4"}'
        until(lambda: synced in proxy.get("/metrics", 10249).body)
        assert_refused(host, "kube-proxy has not written its IPv6 rules")


def test_ipv6_is_not_waited_for_on_a_node_that_has_it_turned_off(host: Host) -> None:
    host.api.put(service("web", "fd00:97::1"), endpoint_slice("web", endpoint("fd00:64::21")))
    host.agent(backend=NFTABLES).start().stop()
    host.namespace.run(["sh", "-c", "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6"])
    # kube-proxy 1.36 reads that sysctl. This keeps older versions from writing IPv6 rules too.
    with kube_proxy(host, broken="ip6tables-restore") as proxy:
        proxy.launch()
        roll_back(host)
    assert onenth_tables(host) == []


@pytest.mark.parametrize("mode", ["nftables", "iptables"])
def test_a_plain_cleanup_keeps_the_rules_of_a_running_kube_proxy(host: Host, mode: str) -> None:
    host.agent(backend=NFTABLES).start().stop()
    with kube_proxy(host, mode=mode) as proxy:
        proxy.start()
        run_onenth(host.namespace, "cleanup", check=True)
        rules = host.namespace.run(["sh", "-c", "nft list ruleset; iptables-nft-save"]).stdout
    assert DNS in rules
    assert onenth_tables(host) == []


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_rollback_names_the_table_that_it_keeps_to_protect_localhost(
    host: Host, options: tuple[str, ...]
) -> None:
    host.namespace.run(["nft", "add table ip onenth"])
    host.namespace.write_sysctl("net/ipv4/conf/all/route_localnet", 1)

    assert "kept nftables table ip onenth-loopback:" in roll_back(host, "--force", *options)


@pytest.mark.parametrize("backend", [NFTABLES, "nft"])
def test_a_family_without_services_is_not_waited_for(host: Host, backend: str) -> None:
    host.agent(backend=backend).start().stop()
    with kube_proxy(host, broken="ip6tables-restore") as proxy:
        proxy.launch()
        roll_back(host)
    assert onenth_tables(host) == []


def test_the_wait_ends_when_kube_proxy_starts_later(host: Host) -> None:
    with kube_proxy(host, mode="nftables") as proxy:

        def start_once(_reason: str) -> None:
            if not proxy.running:
                proxy.launch()

        assert host.namespace.call(wait_for_kube_proxy, 10249, DEADLINE, start_once) == "nftables"


def test_kube_proxy_is_found_at_custom_addresses(host: Host) -> None:
    host.agent(backend=NFTABLES).start().stop()
    settings = {"metricsBindAddress": f"{HOST_IPS[0]}:9249", "healthzBindAddress": "0.0.0.0:9256"}
    with kube_proxy(host, mode="nftables", settings=settings) as proxy:
        proxy.launch()
        roll_back(host, "--kube-proxy-metrics-port=9249")
    assert onenth_tables(host) == []


def test_a_plain_cleanup_spares_a_kube_proxy_on_custom_ports(host: Host) -> None:
    settings = {"metricsBindAddress": "127.0.0.1:9249", "healthzBindAddress": "0.0.0.0:9256"}
    with kube_proxy(host, mode="nftables", settings=settings) as proxy:
        proxy.launch()
        host.namespace.call(wait_for_kube_proxy, 9249, DEADLINE, print)
        run_onenth(host.namespace, "cleanup", "--kube-proxy-metrics-port=9249", check=True)
        assert DNS in host.namespace.run(["nft", "list", "ruleset"]).stdout


def test_reruns_keep_the_chains_that_kube_proxy_adopted(host: Host) -> None:
    host.agent(backend="legacy").start().stop()
    with kube_proxy(host, backend="legacy") as proxy:
        before = proxy.start().tables()
        assert roll_back(host).splitlines() == [
            "IPv4: removed nftables table ip onenth-failover",
            "IPv6: removed nftables table ip6 onenth-failover",
        ]
        assert roll_back(host) == "nothing to remove\n"
        assert proxy.tables() == before


def test_iptables_rules_are_removed_if_kube_proxy_uses_nftables(host: Host) -> None:
    """The cleanup command can't rely on kube-proxy to delete onenth's iptables rules.

    Here, kube-proxy only cleans up iptables-nft, while onenth's rules are in iptables-legacy.
    """
    host.agent(backend="legacy").start().stop()
    with kube_proxy(host, mode="nftables", backend="nft") as proxy:
        proxy.launch()
        roll_back(host)
    assert "KUBE-SERVICES" not in tables(host.namespace, "legacy")["nat"]


def test_service_rules_in_both_backends_are_reported(host: Host) -> None:
    host.agent(backend="legacy").start().stop()
    iptables(host.namespace, "nft", "-t", "mangle", "-N", "KUBE-IPTABLES-HINT")
    with kube_proxy(host, backend="nft") as proxy:
        proxy.start()
        result = run_onenth(host.namespace, *CLEANUP)
    assert result.returncode == 1
    assert "IPv4: both iptables backends have Service rules" in result.stderr


@pytest.mark.parametrize("mode", ["nftables", "iptables"])
def test_only_udp_flows_to_former_endpoints_are_deleted(host: Host, mode: str) -> None:
    host.agent(backend=NFTABLES).start().stop()
    with kube_proxy(host, mode=mode) as proxy:
        proxy.start()
        add_flows(host.namespace, (DNS, 53), (FORMER_POD, 53), 1)
        add_flows(host.namespace, (HOST_IPS[0], NODE_PORT), (POD, 53), 1)
        # This flow goes to a hostPort rather than a Service, so it must be kept.
        add_flows(host.namespace, (HOST_IPS[0], 5353), (FORMER_POD, 5353), 1)
        roll_back(host)
    remaining = [
        number
        for number in (53, NODE_PORT, 5353)
        if flows(host.namespace, "-p", "udp", "--dport", str(number))
    ]
    assert remaining == [NODE_PORT, 5353]


@pytest.mark.parametrize("mode", ["nftables", "iptables"])
def test_ipv6_flows_to_current_endpoints_are_kept(host: Host, mode: str) -> None:
    cluster_ip, pod, former_pod = "fd00:97::53", "fd00:64::21", "fd00:64::22"
    host.api.put(
        service("v6", cluster_ip, ports=[port(53, protocol="UDP")]),
        endpoint_slice("v6", endpoint(pod), ports=[{"name": "", "port": 53, "protocol": "UDP"}]),
    )
    host.agent(backend=NFTABLES).start().stop()
    with kube_proxy(host, mode=mode) as proxy:
        proxy.start()
        for client_port, ip in enumerate((pod, former_pod), 40000):
            request = f"-s fd00:64::9 --sport {client_port} -d {cluster_ip} --dport 53"
            reply = f"-r {ip} --reply-port-src 53 -q fd00:64::9 --reply-port-dst {client_port}"
            host.namespace.run(f"conntrack -I -p udp -t 600 {request} {reply}".split())
        roll_back(host)
    remaining = host.namespace.run(["conntrack", "-L", "-f", "ipv6"]).stdout
    assert [ip for ip in (pod, former_pod) if ip in remaining] == [pod]


def test_force_removes_the_tables_without_kube_proxy(host: Host) -> None:
    host.agent(backend=NFTABLES).start().stop()
    roll_back(host, "--force")
    assert onenth_tables(host) == []


@pytest.mark.parametrize(
    ("mode", "backend"), [("nftables", "nft"), ("iptables", "nft"), ("iptables", "legacy")]
)
def test_an_unreadable_legacy_backend_does_not_block_the_rollback(
    host: Host, mode: str, backend: str
) -> None:
    """Reading iptables-legacy needs NET_RAW, which the security page says how to drop."""
    iptables(host.namespace, "legacy", "-t", "nat", "-N", "OTHER-PROGRAM")
    host.agent(backend=NFTABLES).start().stop()
    hardened = ["setpriv", "--bounding-set=-all,+net_admin", sys.executable, "-m", "agent"]
    with kube_proxy(host, mode=mode, backend=backend) as proxy:
        proxy.start()
        host.namespace.run(["env", f"PYTHONPATH={ROOT}", *hardened, *CLEANUP])
    assert onenth_tables(host) == []
