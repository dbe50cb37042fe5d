"""Read and set sysctls.

A setting is only written if its value has to change. A failed write is reported in a
``SysctlResult`` rather than raised: a container may not be allowed to write it, and the node may
have been configured by other means.

Sysctls under ``net`` are those of the calling thread's network namespace.
"""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from agent.errors import as_kernel_error

#: A sysctl's name is its path relative to this directory, such as ``net/ipv4/ip_forward``.
ROOT = Path("/proc/sys")
#: ``ROOT`` is read-only in an unprivileged container, so the chart mounts the node's ``net`` here.
#: It has to be outside /proc, where the runtimes' default AppArmor profiles deny these writes.
_NODE_MOUNT = Path("/host/proc/sys")
TCP_BE_LIBERAL = "net/netfilter/nf_conntrack_tcp_be_liberal"
#: Lets packets from and to 127.0.0.0/8 use other interfaces than lo, as they do after DNAT.
ROUTE_LOCALNET = "net/ipv4/conf/all/route_localnet"
#: Outgoing connections pick their source port from this range, skipping the reserved ports.
LOCAL_PORTS = "net/ipv4/ip_local_port_range"
RESERVED_PORTS = "net/ipv4/ip_local_reserved_ports"


class SysctlResult(NamedTuple):
    """The outcome of an attempt to set a sysctl."""

    name: str  # a path relative to /proc/sys
    wanted: int
    before: int | None  # the previous value; None if it could not be read
    result: Literal["kept", "written", "refused"]  # "kept" means that no write was needed
    reason: str = ""  # why the write failed, or why the value differs from the configured one


class DesiredSetting(NamedTuple):
    """A value that a setting should have."""

    name: str  # as in ``SysctlResult``
    value: int
    at_least: bool = False  # whether a larger value will do
    note: str = ""  # why the value differs from the configured one

    def is_met_by(self, actual: int | None) -> bool:
        """Return whether a setting needs no write, given the result of ``read_int``."""
        is_larger = actual is not None and actual > self.value
        return actual == self.value or (self.at_least and is_larger)


def read_int(name: str) -> int | None:
    """Return a setting's value, or None if it is missing, unreadable or not an integer."""
    try:
        return int((ROOT / name).read_text("ascii"))
    except OSError, ValueError:
        return None


def is_writable(name: str) -> bool:
    """Return whether a setting exists, and this process may change it."""
    return os.access(_path_for_writing(name), os.W_OK)


def _path_for_writing(name: str) -> Path:
    own, mounted = ROOT / name, _NODE_MOUNT / name
    is_read_only = os.access(own, os.F_OK) and not os.access(own, os.W_OK)
    return mounted if is_read_only and os.access(mounted, os.F_OK) else own


def routes_localnet() -> bool:
    """Return whether ``route_localnet`` is on for ``all``, ``default`` or any interface but lo."""
    settings = ROOT.glob("net/ipv4/conf/*/route_localnet")
    try:
        return any(read_int(str(path)) for path in settings if path.parent.name != "lo")
    except OSError:  # an interface was deleted during the scan
        return bool(read_int(ROUTE_LOCALNET))


def ensure(name: str, value: int, *, at_least: bool = False) -> SysctlResult:
    """Write ``value`` unless the setting already has it.

    With ``at_least``, a setting that is already larger than ``value`` is left alone too.
    """
    before = read_int(name)
    if DesiredSetting(name, value, at_least=at_least).is_met_by(before):
        return SysctlResult(name=name, wanted=value, before=before, result="kept")
    try:
        _path_for_writing(name).write_text(f"{value}\n", "ascii")
    except OSError as error:
        return SysctlResult(
            name=name,
            wanted=value,
            before=before,
            result="refused",
            reason=error.strerror or str(error),
        )
    return SysctlResult(name=name, wanted=value, before=before, result="written")


def tcp_timeouts() -> dict[str, int]:
    """Map each conntrack TCP state, such as ``close_wait``, to its timeout in seconds.

    Raises:
        KernelError: The timeouts can't be read, for example for lack of file descriptors.
    """
    prefix = "nf_conntrack_tcp_timeout_"
    with as_kernel_error("reading the conntrack timeouts"):
        # ``glob`` would take a directory that it can't open for an empty one.
        settings = (ROOT / "net/netfilter").iterdir()
        paths = sorted(path for path in settings if path.name.startswith(prefix))
        return {path.name.removeprefix(prefix): int(path.read_text("ascii")) for path in paths}


def ephemeral_ports(candidates: Iterable[int]) -> list[int]:
    """Return those of ``candidates`` that the kernel may pick as a connection's source port.

    Returns an empty list if the sysctls can't be read.
    """
    try:
        first, last = map(int, (ROOT / LOCAL_PORTS).read_text("ascii").split())
        reserved = set(_parse_port_list((ROOT / RESERVED_PORTS).read_text("ascii")))
    except OSError, ValueError:
        return []
    return [port for port in candidates if first <= port <= last and port not in reserved]


def _parse_port_list(text: str) -> Iterator[int]:
    """Yield every port in a list such as ``8080,30000-32767``."""
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        yield from range(int(first), int(last or first) + 1)
