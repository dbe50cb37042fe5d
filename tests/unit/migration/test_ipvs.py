"""Tests for cleaning up the virtual servers that kube-proxy's ipvs mode leaves behind.

IPVS is faked so that the tests run on kernels without it. The netlink messages are built by hand
from linux/ip_vs.h and linux/netlink.h.
"""

import socket
import struct
from pathlib import Path
from typing import Any, Self

import pytest
from pyroute2.netlink.generic.ipvs import ipvsmsg

from agent.migration.ipvs import delete_virtual_servers, has_connection

#: The IPs on kube-proxy's dummy interface, kube-ipvs0.
SERVICE_IPS = {"10.96.0.1", "fd00:96::1"}
#: Lines of /proc/net/ip_vs_conn, as printed by the kernel's ``ip_vs_conn_seq_show``. The
#: placeholders are for the virtual server's IP and port, in hex.
HEADER = "Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Expires PEName PEData\n"
CONNECTION = "TCP 0A400002 9C40 {} {} 0A40000B 1F90 ESTABLISHED     899\n"
CONNECTION6 = (
    "TCP fd00:0010:0064:0000:0000:0000:0000:0002 9C40 fd00:0096:0000:0000:0000:0000:0000:0001 0050"
    " fd00:0010:0064:0000:0000:0000:0000:0011 1F90 ESTABLISHED     899\n"
)


def attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def server(family: int, address: str, port: int, *, mark: int = 0) -> bytes:
    """Build the IPVS_CMD_GET_SERVICE reply that describes a TCP virtual server.

    If ``mark`` is given, the server matches that firewall mark instead of an address and port.
    """
    packed = socket.inet_pton(family, address).ljust(16, b"\0")
    key = attribute(2, struct.pack("=H", 6)) + attribute(3, packed)
    key += attribute(4, struct.pack(">H", port))
    service = attribute(1, struct.pack("=H", family))
    service += attribute(5, struct.pack("=I", mark)) if mark else key
    body = struct.pack("=BBH", 1, 1, 0) + attribute(1, service)
    return struct.pack("=IHHII", 16 + len(body), 30, 2, 1, 0) + body


def decoded(data: bytes) -> ipvsmsg:
    message = ipvsmsg(data)
    message.decode()
    return message


SERVERS = (
    server(socket.AF_INET, "10.96.0.1", 80),
    server(socket.AF_INET, "192.0.2.7", 30080),
    server(socket.AF_INET, "192.0.2.7", 443),  # belongs to another program, such as keepalived
    server(socket.AF_INET, "0.0.0.0", 0, mark=7),
    server(socket.AF_INET6, "fd00:96::1", 80),
)


class FakeIPVS:
    """A fake pyroute2 IPVS socket that lists ``SERVERS`` and records encoded delete requests."""

    deleted: list[bytes]

    def __init__(self) -> None:
        FakeIPVS.deleted = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def service(self, command: str, service: Any = None) -> list[Any]:
        if command == "dump":
            return [decoded(data) for data in SERVERS]
        assert command == "del"
        message = ipvsmsg()
        message["attrs"] = [("IPVS_CMD_ATTR_SERVICE", service.dump_nla())]
        message.encode()
        FakeIPVS.deleted.append(bytes(message.data))
        return []


def test_only_kube_proxy_virtual_servers_in_the_given_family_are_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A virtual server belongs to kube-proxy if it uses a Service IP or a node port.

    ``delete_virtual_servers`` returns how many of kube-proxy's servers remain in the other IP
    family. The test deletes the IPv4 servers, which leaves one IPv6 server: fd00:96::1.
    """
    monkeypatch.setattr("agent.migration.ipvs.IPVS", FakeIPVS)
    remaining = delete_virtual_servers(socket.AF_INET, SERVICE_IPS)

    assert remaining == 1
    cluster_ip, node_port = FakeIPVS.deleted
    for part in (b"\x08\0\x03\0\x0a\x60\0\x01", b"\x06\0\x04\0\0\x50", b"\x06\0\x02\0\x06\0"):
        assert part in cluster_ip  # the netlink attributes for 10.96.0.1, port 80 and TCP
    assert b"\x08\0\x03\0\xc0\0\x02\x07" in node_port


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([], False),
        ([CONNECTION.format("0A600001", "0050")], True),
        ([CONNECTION.format("C0000207", "7580")], True),  # node port 30080
        ([CONNECTION.format("C0000207", "01BB")], False),
        ([CONNECTION6], True),
    ],
)
def test_connections_to_service_addresses_and_node_ports_are_detected(
    tmp_path: Path, lines: list[str], *, expected: bool
) -> None:
    """Deleting a virtual server breaks its connections, so cleanup needs to know about them."""
    table = tmp_path / "ip_vs_conn"
    table.write_text(HEADER + "".join(lines), "ascii")

    assert has_connection(table, SERVICE_IPS) is expected


def test_a_kernel_without_ipvs_has_no_connection(tmp_path: Path) -> None:
    """Without IPVS, /proc/net/ip_vs_conn doesn't exist."""
    assert not has_connection(tmp_path / "ip_vs_conn", SERVICE_IPS)
