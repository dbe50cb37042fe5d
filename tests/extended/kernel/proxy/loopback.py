"""Let a testbed's client send packets to the node's loopback address."""

from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed


def route_client_loopback_to_node(testbed: Testbed) -> None:
    """Make the testbed's client a hostile neighbor that routes 127.0.0.1 to the node."""
    testbed.client.write_sysctl("net/ipv4/conf/all/route_localnet", 1)
    for route in (["127.0.0.0/8"], ["127.0.0.1"], ["127.255.255.255"]):
        command = ["ip", "route", "del", "table", "local", *route, "dev", "lo"]
        testbed.client.run(command, check=False)
    testbed.client.run(["ip", "address", "flush", "dev", "lo"])
    testbed.client.run(["ip", "route", "add", "127.0.0.1/32", "via", NODE_IPS[0]])
