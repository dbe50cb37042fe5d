"""A userspace program behind an NFQUEUE, like the NetworkPolicy controller of kindnet."""

import contextlib
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.netlink import HEADER, NETLINK_NETFILTER, attribute, values

QUEUE = 7
#: Message types and attributes from ``linux/netfilter/nfnetlink_queue.h``.
_PACKET, _VERDICT, _CONFIG = 0x300, 0x301, 0x302
_PACKET_HEADER, _VERDICT_HEADER, _PAYLOAD = 1, 2, 10
_BIND = attribute(1, b"\1\0\0\0")
_COPY_HEADERS = attribute(2, struct.pack("!IB", 64, 2))


@contextlib.contextmanager
def queue_program(namespace: Namespace, allows: Callable[[bytes], bool]) -> Iterator[None]:
    """Give each packet in queue number ``QUEUE`` a verdict. ``allows`` gets its first 64 bytes."""
    channel = namespace.call(socket.socket, socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    stop = threading.Event()

    def send(kind: int, attributes: bytes) -> None:
        body = struct.pack("!2xH", QUEUE) + attributes
        channel.send(HEADER.pack(HEADER.size + len(body), kind, 1, 0, 0) + body)

    def serve() -> None:
        while not stop.is_set():
            if select.select([channel], [], [], 0.05)[0]:
                message = channel.recv(4096)
                if HEADER.unpack_from(message)[1] == _PACKET:
                    packet = values(message)
                    verdict = struct.pack("!I", allows(packet[_PAYLOAD]))
                    send(_VERDICT, attribute(_VERDICT_HEADER, verdict, packet[_PACKET_HEADER][:4]))

    with channel:
        send(_CONFIG, _BIND)
        send(_CONFIG, _COPY_HEADERS)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
