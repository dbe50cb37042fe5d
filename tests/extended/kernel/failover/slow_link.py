"""A high-latency link between two namespaces, built on TUN devices so that netem isn't needed."""

import collections
import contextlib
import fcntl
import os
import select
import struct
import threading
import time
from typing import Self

from agent.diagnostics.testbed.namespaces import Namespace

_DEVICE = "slow0"
#: From linux/if_tun.h: the ioctl that creates a device, and IFF_TUN | IFF_NO_PI (bare IP packets).
_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001


class SlowLink(contextlib.ExitStack):
    """A context manager for a one-way link that delays packets by ``seconds``, preserving order."""

    def __init__(self, sender: Namespace, receiver: Namespace, seconds: float) -> None:
        super().__init__()
        self._sender = sender
        self._receiver = receiver
        self._seconds = seconds
        self._stopping = threading.Event()

    def __enter__(self) -> Self:
        ends = self._open(self._sender), self._open(self._receiver)
        thread = threading.Thread(target=self._run, args=ends, name="slow-link")
        thread.start()
        self.callback(thread.join)
        self.callback(self._stopping.set)
        return self

    def route(self, ip: str) -> None:
        """Route the sender's packets to ``ip`` over this link. Replies take their normal route."""
        self._sender.run(["ip", "route", "add", ip, "dev", _DEVICE])

    def _open(self, namespace: Namespace) -> int:
        descriptor = namespace.call(os.open, "/dev/net/tun", os.O_RDWR)
        self.callback(os.close, descriptor)
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH", _DEVICE.encode(), _IFF_TUN_NO_PI))
        namespace.run(["ip", "link", "set", _DEVICE, "txqueuelen", "10000", "up"])
        return descriptor

    def _run(self, near: int, far: int) -> None:
        packets = collections.deque[tuple[float, bytes]]()
        poll = select.poll()
        poll.register(near, select.POLLIN)
        while not self._stopping.is_set():
            if poll.poll(10):
                packets.append((time.monotonic() + self._seconds, os.read(near, 2000)))
            while packets and packets[0][0] <= time.monotonic():
                os.write(far, packets.popleft()[1])
