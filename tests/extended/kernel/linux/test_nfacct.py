"""Tests for creating and reading nfacct packet counters over netlink."""

import os
import re
import sys
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux import nfacct
from agent.proxy.iptables.kernel.backend_choice import Backend

NAME = "ct_state_invalid_dropped_pkts"
CREATE_COUNTER_SCRIPT = """
from agent.linux import nfacct
from agent.errors import PrivilegeError
try:
    nfacct.ensure("made")
except PrivilegeError as error:
    print(error)
"""


def test_new_counter_is_zero_and_missing_counter_is_none(namespace: Namespace) -> None:
    namespace.call(nfacct.ensure, NAME)

    assert namespace.call(nfacct.read_packets, NAME) == 0
    assert namespace.call(nfacct.read_packets, "unknown") is None


@pytest.mark.parametrize("backend", Backend)
@pytest.mark.parametrize("command", ["iptables", "ip6tables"])
def test_packet_count_matches_the_nfacct_program(
    namespace: Namespace, backend: Backend, command: str
) -> None:
    """Three datagrams match the rule, and calling ``ensure`` again doesn't reset the count."""
    namespace.call(nfacct.ensure, NAME)
    rule = ["-p", "udp", "--dport", "9", "-m", "nfacct", "--nfacct-name", NAME, "-j", "DROP"]
    namespace.run([backend.program, command, "-A", "OUTPUT", *rule])
    target = "127.0.0.1" if command == "iptables" else "::1"
    send = (
        "import contextlib, ipaddress, socket, sys\n"
        "a = ipaddress.ip_address(sys.argv[1])\n"
        "s = socket.socket(socket.AF_INET if a.version == 4 else socket.AF_INET6, 2)\n"
        "for _ in range(3):\n"
        "    with contextlib.suppress(OSError):\n"
        "        s.sendto(b'1234', (sys.argv[1], 9))\n"
    )
    namespace.run([sys.executable, "-c", send, target])
    namespace.call(nfacct.ensure, NAME)
    listed = namespace.run(["nfacct", "get", NAME]).stdout
    packets, size = map(int, re.findall(r"= (\d+)", listed))

    header = 28 if command == "iptables" else 48
    assert namespace.call(nfacct.read_packets, NAME) == 3
    assert (packets, size) == (3, 3 * (header + 4))


def test_error_without_net_admin_names_the_capability(namespace: Namespace) -> None:
    root = str(Path(nfacct.__file__).parents[2])
    output = namespace.popen(
        ["setpriv", "--bounding-set", "-all", sys.executable, "-c", CREATE_COUNTER_SCRIPT],
        stdout=-1,
        env=os.environ | {"PYTHONPATH": root},
    ).communicate(timeout=20)[0]

    assert "NET_ADMIN capability" in output
    assert namespace.call(nfacct.read_packets, "made") is None
