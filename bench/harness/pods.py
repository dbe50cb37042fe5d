"""Simulated pods that send TCP and DNS traffic through a node's Service rules.

One network namespace is the client pod. Another stands in for every endpoint in the cluster, by
treating all endpoint IPs as local. Each is connected to the node's namespace by a veth pair.
"""

import contextlib
import gc
import itertools
import select
import socket
import time
from collections.abc import Iterable, Sequence
from typing import Self

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from bench.harness import objects

_GATEWAY = "192.0.2.1"
#: The lower half of the pod CIDR, which holds all endpoint IPs. The client is in the upper half.
_ENDPOINT_CIDR = "10.128.0.0/10"
_CLIENT_IP = "10.255.0.2"
_BRIDGE_IP = "10.255.0.1"
#: A DNS query for the address of "web". The server just echoes it.
_QUERY = bytes.fromhex("0001 0100 0001 0000 0000 0000 03776562 00 0001 0001")
_FIRST_QUERY_PORT = 1024


class Pods(contextlib.ExitStack):
    """A context manager that creates the client and endpoint namespaces, routed via ``node``."""

    def __init__(self, node: Namespace) -> None:
        super().__init__()
        self._node = node
        self._client = Namespace(owned_name("client"))
        self._endpoints = Namespace(owned_name("endpoints"))
        self._listener: socket.socket
        self._query_ports = itertools.count(_FIRST_QUERY_PORT)

    def __enter__(self) -> Self:
        try:
            for namespace in (self._client, self._endpoints):
                self.callback(namespace.close, grace=0.0)
                Namespace.create(namespace.name)
            self._attach()
            listener = self._endpoints.call(socket.create_server, ("", objects.TARGET_PORT))
            self._listener = self.enter_context(listener)
        except BaseException:
            self.close()
            raise
        return self

    def _attach(self) -> None:
        self._node.write_sysctl("net/ipv4/ip_forward", 1)
        _run_ip_batch(
            self._node,
            f"link add out up type veth peer name eth0 netns {self._endpoints.name}",
            f"link add pod up type veth peer name eth0 netns {self._client.name}",
            f"address add {objects.NODE_IP}/24 dev out",
            f"address add {_BRIDGE_IP}/24 dev pod",
            f"route add default via {_GATEWAY}",
        )
        _run_ip_batch(
            self._client,
            "link set eth0 up",
            f"address add {_CLIENT_IP}/24 dev eth0",
            f"route add default via {_BRIDGE_IP}",
        )
        _run_ip_batch(
            self._endpoints,
            "link set lo up",
            "link set eth0 up",
            f"address add {_GATEWAY}/24 dev eth0",
            f"route add local {_ENDPOINT_CIDR} dev lo",
            f"route add default via {objects.NODE_IP}",
        )

    def connect(self, addresses: Sequence[str]) -> float:
        """Open and close a connection to each cluster IP, and return the mean CPU seconds.

        The same thread acts as client and server, so its CPU time includes the kernel's packet
        processing in both directions.
        """
        return self._client.call(self._connect, addresses)

    def exchange(self, addresses: Sequence[str]) -> float:
        """Return the mean CPU seconds of a one-byte round trip on an established connection.

        This connects to ``addresses[0]`` and makes ``len(addresses)`` round trips, so that it can
        be used interchangeably with ``connect``.
        """
        return self._client.call(self._exchange, addresses[0], len(addresses))

    def query(self, addresses: Sequence[str]) -> float:
        """Return the mean CPU seconds of a DNS query from a new socket, and its answer.

        This sends ``len(addresses)`` queries to the Service in ``objects.dns_objects``, so that it
        can be used interchangeably with ``connect``.
        """
        with self._endpoints.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as server:
            server.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)
            server.bind(("", objects.DNS_PORT))
            return self._client.call(self._query, server, len(addresses))

    def call(self, addresses: Sequence[str]) -> None:
        """Send a SYN to each cluster IP, without waiting for a reply."""
        self._client.call(self._send_syns, addresses)

    def blackhole(self, ips: Iterable[str]) -> None:
        """Drop all packets to the given endpoint or node IPs, replacing any previous list."""
        listed = ", ".join(ips)
        rule = f"ip daddr {{ {listed} }} drop;" if listed else ""
        chain = f"chain input {{ type filter hook input priority 0; {rule} }}"
        commands = f"flush ruleset\ntable ip dead {{ {chain}; }}\n"
        self._endpoints.run(["nft", "--file", "-"], stdin=commands)

    def _send_syns(self, addresses: Sequence[str]) -> None:
        for address in addresses:
            with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as client:
                client.connect_ex((address, objects.PORT))
            while select.select([self._listener], [], [], 0)[0]:
                self._listener.accept()[0].close()

    def _exchange(self, address: str, round_trips: int) -> float:
        with (
            socket.create_connection((address, objects.PORT)) as client,
            self._listener.accept()[0] as server,
        ):
            started = time.thread_time()
            for _ in range(round_trips):
                client.send(b"?")
                server.send(server.recv(1))
                client.recv(1)
            return (time.thread_time() - started) / round_trips

    def _query(self, server: socket.socket, count: int) -> float:
        started = time.thread_time()
        for _ in range(count):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                # A random port could still have a conntrack entry, and so skip the Service rules.
                client.bind(("", next(self._query_ports)))
                client.connect((objects.DNS_IP, objects.DNS_PORT))
                client.send(_QUERY)

                # Passing IP_PKTINFO back makes the answer come from the endpoint that was asked.
                query, packet_info, _, source = server.recvmsg(len(_QUERY), socket.CMSG_SPACE(12))
                server.sendmsg([query], packet_info, 0, source)
                client.recv(len(_QUERY))
        return (time.thread_time() - started) / count

    def _connect(self, addresses: Sequence[str]) -> float:
        gc.disable()
        try:
            started = time.thread_time()
            for address in addresses:
                with socket.socket() as client:
                    client.connect((address, objects.PORT))
                    server, _ = self._listener.accept()
                server.close()
            return (time.thread_time() - started) / len(addresses)
        finally:
            gc.enable()


def _run_ip_batch(namespace: Namespace, *commands: str) -> None:
    namespace.ip(*commands)
