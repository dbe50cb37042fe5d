"""Test that the agent deletes the flows that went stale without it seeing a Service change."""

import contextlib
import signal

import pytest

from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import BACKENDS, HOST_IPS, NFTABLES, add_flows, flows
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

#: For each IP family, the start of the addresses of Services, external IPs and pods.
PREFIXES = {
    "ipv4": ("10.97.0.", "198.51.100.", "10.64.0."),
    "ipv6": ("fd00:97::", "2001:db8:e::", "fd00:64::"),
}
NODE_IPS = dict(zip(PREFIXES, HOST_IPS, strict=True))
SCANS = "kubeproxy_conntrack_reconciler_sync_duration_seconds_count"


def add_flow(host, client_port, destination, pod):
    client = "fd00:64::99" if ":" in destination[0] else "10.64.0.99"
    request = f"-s {client} --sport {client_port} -d {destination[0]} --dport {destination[1]}"
    reply = f"-r {pod[0]} --reply-port-src {pod[1]} -q {client}"
    command = f"conntrack -I -p udp -t 600 {request} {reply} --reply-port-dst {client_port}"
    host.namespace.run(command.split())


def client_ports(host, family):
    lines = flows(host.namespace, "-p", "udp", family=family)
    return {int(line.split("sport=")[1].split()[0]) for line in lines}


def put_service(host, name, number, family, *, external, node_port):
    services, externals, pods = PREFIXES[family]
    spec = {
        "type": "LoadBalancer",
        "ports": [port(53, protocol="UDP", node_port=node_port)],
        "externalIPs": [f"{externals}{external}"],
    }
    exposed = service(f"{name}-{family}", f"{services}{number}", **spec)
    exposed["status"] = {"loadBalancer": {"ingress": [{"ip": f"{externals}{external + 1}"}]}}
    ports = [port(8080, protocol="UDP")]
    host.api.put(exposed, endpoint_slice(f"{name}-{family}", f"{pods}{number}", ports=ports))


def run_once(host, proxy):
    if proxy.startswith("kube-proxy"):
        mode = proxy.split()[1]
        previous = KubeProxy(host.namespace, host.directory, host.api, mode=mode)
        with contextlib.closing(previous):
            previous.start()
    else:
        host.agent("--dispatch=tree", backend=proxy).start().stop()


@pytest.mark.parametrize(
    ("previous", "current"),
    [
        ("nft", "nft"),
        ("legacy", "legacy"),
        (NFTABLES, NFTABLES),
        ("legacy", NFTABLES),
        (NFTABLES, "nft"),
        ("kube-proxy iptables", "nft"),
        ("kube-proxy nftables", NFTABLES),
    ],
)
def test_only_flows_to_addresses_that_were_removed_while_no_proxy_ran_are_deleted(
    host, previous, current
):
    for offset, family in enumerate(PREFIXES):
        put_service(host, "deleted", 1, family, external=10, node_port=30010 + offset)
        put_service(host, "changed", 2, family, external=20, node_port=30020 + offset)
        for number in range(100, 112):  # enough for branches
            node_port = 31000 + 2 * number + offset
            put_service(
                host, f"s{number}", number, family, external=2 * number, node_port=node_port
            )
    run_once(host, previous)

    for offset, (family, (services, externals, pods)) in enumerate(PREFIXES.items()):
        host.api.delete("Service", f"deleted-{family}")
        put_service(host, "changed", 2, family, external=30, node_port=30030 + offset)
        node_ip = NODE_IPS[family]
        add_flow(host, 5000, (f"{services}1", 53), (f"{pods}1", 8080))
        for number in (1, 2):
            addresses = [(f"{externals}{number}{last}", 53) for last in (0, 1)]
            addresses.append((node_ip, 30000 + 10 * number + offset))
            for index, address in enumerate(addresses):
                add_flow(host, 5000 + 10 * number + index, address, (f"{pods}{number}", 8080))
        add_flow(host, 6000, (f"{services}2", 53), (f"{pods}2", 8080))  # still valid
        add_flow(host, 6001, (node_ip, 5353), (f"{pods}1", 8080))  # a host port
        add_flow(host, 6002, (f"{externals}99", 30010 + offset), (f"{pods}1", 8080))  # not the node
        for index, address in enumerate([(f"{externals}10", 53), (node_ip, 30010 + offset)]):
            add_flow(host, 5100 + index, address, (f"{pods}77", 8080))  # a pod that was draining
    agent = host.agent(backend=current).start()

    kept = [{6000, 6001, 6002}] * 2
    until(lambda: [client_ports(host, each) for each in PREFIXES] == kept, what=agent.recent_log)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("protocol", ["udp", "tcp"])
def test_a_flow_from_a_flush_that_another_program_undid_is_deleted(host, backend, protocol):
    ports = [port(53, protocol=protocol.upper())]
    host.api.put(
        service("dns", "10.97.0.1", ports=ports), endpoint_slice("dns", "10.64.0.1", ports=ports)
    )
    host.namespace.run(["ip", "route", "add", "10.97.0.0/24", "dev", "lo"])
    sink = "chain c { type filter hook prerouting priority 0; ip daddr 10.97.0.1 drop; }"
    host.namespace.run(["nft", f"add table ip sink {{ {sink}; }}"])
    agent = host.agent("--iptables-sync-period=1s", backend=backend).start()
    if backend == NFTABLES:
        off, on = "nft add table ip onenth '{ flags dormant; }'", "nft add table ip onenth"
    else:
        off = f"saved=$(iptables-{backend}-save -t nat); iptables-{backend} -t nat -F"
        on = f'echo "$saved" | iptables-{backend}-restore'
    send = f"timeout 0.2 bash -c 'echo >/dev/{protocol}/10.97.0.1/53'"

    def untranslated():
        return flows(host.namespace, "-p", protocol, "--reply-src", "10.97.0.1")

    agent.send(signal.SIGSTOP)
    host.namespace.run(["bash", "-c", f"{off}; {send}; {on}"])
    assert untranslated()
    agent.send(signal.SIGCONT)

    until(lambda: not untranslated(), what=agent.recent_log)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_flow_that_began_on_a_restored_copy_of_a_deleted_services_rules_is_deleted(host, backend):
    put_remote_dns(host)
    agent = host.agent("--iptables-sync-period=1s", backend=backend).start()
    saved = host.directory / "saved"
    save, restore = f"iptables-{backend}-save -t nat", f"iptables-{backend}-restore"
    if backend == NFTABLES:
        save, restore = "echo delete table ip onenth; nft list table ip onenth", "nft -f -"
    host.namespace.run(["bash", "-c", f"({save}) >{saved}"])
    add_flow(host, 5000, ("10.97.0.1", 53), ("10.64.0.1", 8080))
    host.api.delete("Service", "dns")
    until(lambda: not client_ports(host, "ipv4"), what=agent.recent_log)

    add_flow(host, 5001, ("10.97.0.1", 53), ("10.64.0.1", 8080))
    host.namespace.run(["bash", "-c", f"{restore} <{saved}"])

    until(lambda: not client_ports(host, "ipv4"), what=agent.recent_log)


def put_remote_dns(host):
    ports = [port(53, protocol="UDP", node_port=30053)]
    remote = endpoint("10.64.0.1", "another-node")
    host.api.put(
        service("dns", "10.97.0.1", type="NodePort", ports=ports, externalIPs=["198.51.100.9"]),
        endpoint_slice("dns", remote, ports=[port(8080, protocol="UDP")]),
    )


@pytest.mark.parametrize("backend", BACKENDS)
def test_an_answered_udp_flow_is_only_deleted_if_its_server_is_on_the_node(host, backend):
    """Any commit may have been such a flush."""
    put_remote_dns(host)
    agent = host.agent("--iptables-sync-period=1s", backend=backend).start()
    until(lambda: agent.metric(SCANS, ip_family="IPv4"))  # that of the first sync
    node_port = NODE_IPS["ipv4"], 30053
    exempt = "198.51.100.9", 53
    add_flows(host.namespace, exempt, exempt, 1)
    add_flows(host.namespace, node_port, node_port, 1)
    host.namespace.run(["nft", "add table ip theirs"])

    until(lambda: not flows(host.namespace, "-d", node_port[0]), what=agent.recent_log)
    assert flows(host.namespace, "-d", exempt[0])


def test_a_flow_to_a_server_on_the_node_is_deleted_at_an_ip_without_node_ports(host):
    """In nftables mode, only the primary IP has node ports by default."""
    virtual = "198.51.100.53", 53
    host.namespace.ip(f"address add {virtual[0]}/32 dev lo")
    add_flows(host.namespace, virtual, virtual, 1)
    host.api.put(
        service("dns", "10.97.0.1", ports=[port(53, protocol="UDP")], ingress=[virtual[0]]),
        endpoint_slice("dns", endpoint("10.64.0.1"), ports=[port(8080, protocol="UDP")]),
    )
    agent = host.agent(backend=NFTABLES).start()

    until(lambda: not flows(host.namespace, "-d", virtual[0]), what=agent.recent_log)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_repair_deletes_only_the_udp_flow_that_missed_its_masquerading(host, backend):
    put_remote_dns(host)
    agent = host.agent(backend=backend).start()
    add_flow(host, 5000, (NODE_IPS["ipv4"], 30053), ("10.64.0.1", 8080))
    add_flow(host, 6000, ("10.97.0.1", 53), ("10.64.0.1", 8080))  # a pod's needs none
    flush = f"iptables-{backend} -t nat -F POSTROUTING"
    if backend == NFTABLES:
        flush = "nft flush chain ip onenth nat-postrouting"
    host.namespace.run(flush.split())

    until(lambda: client_ports(host, "ipv4") == {6000}, what=agent.recent_log)
