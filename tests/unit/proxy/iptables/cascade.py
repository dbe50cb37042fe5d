"""Generate a "cascade": the iptables rules that are tried in turn to select an endpoint."""

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.rules.service_chains import compile_port
from agent.proxy.state.model import Algorithm, Endpoint, NodeConfig, ServicePort
from agent.proxy.state.topology import select


def cascade(count: int, algorithm: Algorithm = Algorithm.RANDOM) -> list[str]:
    """Return the KUBE-SVC chain's rules, without comments, for a port with ``count`` endpoints."""
    port = ServicePort(Key("shop", "web"), "http", "tcp", "10.96.0.1", 80, algorithm=algorithm)
    endpoints = [Endpoint("10.64.0.1", 1 + number) for number in range(count)]
    selection = select(port, endpoints, node_name="node-a", zone="")
    compiled = compile_port(port, selection, NodeConfig(Family.V4, "node-a"), comments=False)
    return [text for name, rules in compiled.chains if "-SVC-" in name for text in rules]
