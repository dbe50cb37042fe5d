"""Test sending raw TCP segments on a link where no neighbor replies to ARP."""

from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.resets.resetter import trigger_reset

LINK_COMMANDS = """\
link add near up type veth peer name far
link set far up
address add 192.0.2.1/24 dev near
"""


def test_sender_does_not_wait_for_dead_neighbors(namespace: Namespace) -> None:
    """Packets awaiting ARP can fill a socket's send buffer, which must not block or fail a send."""
    namespace.ip(LINK_COMMANDS)
    namespace.write_sysctl("net/ipv4/neigh/near/mcast_solicit", 30)
    targets = [(f"192.0.2.{host}", port) for host in range(2, 12) for port in range(1, 101)]

    def send_all() -> None:
        for client in targets:
            trigger_reset(("192.0.2.1", 1), client, client_ip=client[0])

    namespace.call(send_all)
    assert namespace.run(["ip", "-4", "neighbor"]).stdout.count("INCOMPLETE") == 10
