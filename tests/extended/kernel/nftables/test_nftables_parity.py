"""Check that nftables mode treats packets the same way as kube-proxy's nftables mode.

The cases come from 400 cluster states for which kube-proxy's rules were recorded. The two proxies
lay out their tables differently, so we load each table, send the same real packets through it, and
compare the outcomes. One difference is intentional: only kube-proxy drops packets to unallocated
IPs in the Service CIDR.

To make the outcomes exact, both tables get ``numgen inc`` in place of ``numgen random``. With n
endpoints, any n consecutive packets then take each possible path once.
"""

import ipaddress
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.nftables.rules.chains import AFFINITY_OVERFLOWS
from tests.support.netns.first_packets import DROPPED, REJECTED, Outcome, Packet, Router
from tests.support.nftables.nftables_cases import (
    RECORDED_NFTABLES,
    compile_case,
    kube_proxy_commands,
    replace_ruleset,
)
from tests.support.parity_cases import (
    Case,
    golden_file,
    load_cases,
    parts_to_test,
    sample_for_inspection,
)

#: The recorded states are split across this many tests.
PARTS = 15
EXTERNAL_CLIENT = {Family.V4: "198.51.100.7", Family.V6: "2001:db8:ffff::7"}


def packets(case: Case, expected: dict[str, Any], node_ips: set[str]) -> Iterator[Packet]:
    """Yield a packet from each kind of source to each destination in kube-proxy's rules.

    The sources are an external client, the node, a pod, and the load balancers' source ranges.
    ``expected`` is kube-proxy's recorded table.
    """
    family = Family(case["config"]["ipFamily"])
    node_ip = case["config"]["nodeIP"]
    elements: dict[str, list[str]] = defaultdict(list)
    for text in expected["elements"]:
        name, _, element = text.removesuffix(" }").partition(" { ")
        elements[name].append(element.partition(" comment ")[0].partition(" : ")[0])
    targets = {
        (address, protocol, int(port))
        for name in ("service-ips", "no-endpoint-services", "firewall-ips")
        for address, protocol, port in (key.split(" . ") for key in elements[name])
    }
    targets |= {(address, "tcp", 9) for address in elements["cluster-ips"]}
    targets |= {
        (address, protocol, int(port))
        for name in ("service-nodeports", "no-endpoint-nodeports")
        for protocol, port in (key.split(" . ") for key in elements[name])
        for address in node_ips
    }
    detect = case["config"]["detectLocal"]
    value = detect.get("value", "")
    pod = str(ipaddress.ip_network(value.split(",")[0])[5]) if "/" in value else ""
    interface = {"BridgeInterface": value, "InterfaceNamePrefix": f"{value}12"}
    sources = {(EXTERNAL_CLIENT[family], "eth0"), (node_ip, "")}
    sources.add((pod or EXTERNAL_CLIENT[family], interface.get(detect.get("mode", ""), "eth1")))
    sources |= {(address, "eth0") for address in allowed_sources(case)}
    for target in sorted(targets):
        for source, in_interface in sorted(sources):
            address, protocol, port = target
            yield Packet(source, address, port, protocol, in_interface)


def allowed_sources(case: Case) -> set[str]:
    """Return the first IP of each ``loadBalancerSourceRanges`` CIDR in the case's IP family."""
    v6 = case["config"]["ipFamily"] == "IPv6"
    ranges = {
        text.strip()
        for service in case["services"]
        for text in service["spec"].get("loadBalancerSourceRanges") or ()
    }
    networks = [ipaddress.ip_network(text, strict=False) for text in ranges if (":" in text) == v6]
    return {str(network[0]) for network in networks}


def repeats(packet: Packet, expected: dict[str, Any]) -> int:
    """Return how often to send a packet so that each of kube-proxy's endpoints gets it twice."""
    key = f"{packet.protocol} . {packet.port} : goto "
    ports = {text.partition(key)[2].removesuffix(" }") for text in expected["elements"]}
    ports = {chain.partition("-")[2] for chain in ports if chain}
    rules = [
        rule
        for chain, texts in expected["rules"].items()
        if chain.partition("-")[2] in ports
        for rule in texts
    ]
    return 2 * math.lcm(*map(int, re.findall(r"numgen random mod (\d+)", "\n".join(rules))))


def observe(
    namespace: Namespace, router: Router, commands: str, sent: list[Packet]
) -> dict[Packet, Counter[Outcome]]:
    """Load a table, and count the outcomes of each packet."""
    replace_ruleset(namespace, commands.replace("numgen random", "numgen inc"))
    outcomes: dict[Packet, Counter[Outcome]] = defaultdict(Counter)
    for packet, outcome in zip(sent, router.send(sent), strict=True):
        outcomes[packet][outcome] += 1
    return outcomes


def compare(
    namespace: Namespace, router: Router, case: Case, expected: dict[str, Any]
) -> set[Outcome]:
    """Assert that both proxies treat a case's packets alike, and return the outcomes seen."""
    config = case["config"]
    family = Family(config["ipFamily"])
    node_ips = {config["nodeIP"]} | {cidr.partition("/")[0] for cidr in config["nodeAddresses"]}
    node_ips = {ip for ip in node_ips if Family.of(ip) is family}
    router.set_node_ips(node_ips)
    once = list(packets(case, expected, node_ips))
    sent = [packet for packet in once for _ in range(repeats(packet, expected))]
    if not sent:
        return set()
    scripts = (
        kube_proxy_commands(family.nft_name, expected),
        compile_case(case).full_sync_commands(),
    )

    # If no rule remembers clients for session affinity, every packet is a new client's.
    forgetful = (re.sub(r"update @\S+ \{.*?\}", "counter", script) for script in scripts)
    kube_proxy, onenth = (observe(namespace, router, script, sent) for script in forgetful)
    assert onenth == kube_proxy, case["name"]

    if "update @" in "".join(scripts):
        # The proxies may pin a client to different endpoints, so compare only how many it reaches.
        pinned = (observe(namespace, router, script, sent) for script in scripts)
        want, have = ({packet: len(each[packet]) for packet in once} for each in pinned)
        assert have == want, case["name"]
        for_clients = (re.sub(f".*{AFFINITY_OVERFLOWS}.*", "", script) for script in scripts)
        timeouts = [sorted(re.findall(r"timeout (\d+)s", script)) for script in for_clients]
        assert timeouts[1] == timeouts[0], case["name"]
    return {outcome for outcomes in kube_proxy.values() for outcome in outcomes}


@pytest.mark.parametrize("part", parts_to_test(PARTS, every=8))
def test_packets_have_the_same_outcomes_as_with_kube_proxy(namespace: Namespace, part: int) -> None:
    recorded = {case["name"]: case["expected"] for case in load_cases(RECORDED_NFTABLES)}
    cases = sample_for_inspection(load_cases(golden_file()))[part::PARTS]

    with Router(namespace) as router:
        seen = {
            outcome
            for case in cases
            for outcome in compare(namespace, router, case, recorded[case["name"]])
        }

    assert {REJECTED, DROPPED} < seen
    assert {outcome.masqueraded for outcome in seen - {REJECTED, DROPPED}} == {True, False}
