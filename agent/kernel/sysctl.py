"""Read and set the sysctls and module parameters that the proxy depends on.

A setting is only written if its value has to change. A failed write is reported in a
``SysctlResult`` rather than raised: ``/proc/sys`` is often read-only in a container, and the node
may have been configured by other means.

Sysctls under ``net`` are those of the calling thread's network namespace.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

from agent.config.settings import DEFAULT_CONNTRACK_PER_CORE
from agent.errors import HostError, ReadError, RestoreError, as_kernel_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from agent.config.settings import Conntrack

#: A sysctl's name is its path relative to this directory, such as ``net/ipv4/ip_forward``.
ROOT = Path("/proc/sys")
TCP_BE_LIBERAL = "net/netfilter/nf_conntrack_tcp_be_liberal"
#: Required for node ports on 127.0.0.1. Without it, the kernel drops replies to a loopback IP.
ROUTE_LOCALNET = "net/ipv4/conf/all/route_localnet"
#: Outgoing connections pick their source port from this range, skipping the reserved ports.
LOCAL_PORTS = "net/ipv4/ip_local_port_range"
RESERVED_PORTS = "net/ipv4/ip_local_reserved_ports"
#: The number of conntrack hash buckets. This is a module parameter, hence the absolute path.
HASH_SIZE = "/sys/module/nf_conntrack/parameters/hashsize"
#: The API server's default ``--service-node-port-range``. A node can't query the actual range.
NODE_PORTS = range(30000, 32768)
_CONNTRACK = "net/netfilter/nf_conntrack_"
_MAX_ENTRIES = f"{_CONNTRACK}max"
_CORES = os.cpu_count() or 1
#: The upper limit for ``nf_conntrack_max``, to save memory on machines with many cores. It only
#: applies if the ``conntrack.maxPerCore`` setting has its default value.
_MAX_DEFAULT_ENTRIES = 1_048_576
#: The ratio of conntrack entries to hash buckets, which is the kernel's traditional default.
_ENTRIES_PER_BUCKET = 4


class SysctlResult(NamedTuple):
    """The outcome of an attempt to set a sysctl or module parameter."""

    name: str  # a path, either absolute or relative to /proc/sys
    wanted: int
    before: int | None  # the previous value; None if it could not be read
    result: Literal["kept", "written", "refused"]  # "kept" means that no write was needed
    reason: str = ""  # why the write failed, or why the value differs from the configured one


class DesiredSetting(NamedTuple):
    """A value that the configuration asks for."""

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
    except (OSError, ValueError):
        return None


def routes_localnet() -> bool:
    """Return whether ``route_localnet`` is on for ``all``, ``default`` or any interface but lo."""
    settings = ROOT.glob("net/ipv4/conf/*/route_localnet")
    try:
        return any(read_int(str(path)) for path in settings if path.parent.name != "lo")
    except OSError:  # an interface was deleted during the scan
        return bool(read_int(ROUTE_LOCALNET))


def enable_route_localnet(write_guard: Callable[[], None]) -> SysctlResult:
    """Enable node ports on 127.0.0.1 without exposing other loopback services (CVE-2020-8558).

    With ``route_localnet``, the kernel accepts packets that other machines send to loopback IPs.
    ``write_guard`` must install a rule that drops them. The agent's first sync of Service rules
    installs the same rule, but may happen much later, and the node would be exposed until then.

    ``write_guard`` is only called if the sysctl is about to be changed. If it fails, the sysctl is
    left alone and the result is ``refused``.
    """
    value = read_int(ROUTE_LOCALNET)
    if value != 1 and os.access(ROOT / ROUTE_LOCALNET, os.W_OK):
        try:
            write_guard()
        except (HostError, ReadError, RestoreError) as error:
            reason = f"cannot write the rule that protects loopback services: {error}"
            return SysctlResult(
                name=ROUTE_LOCALNET, wanted=1, before=value, result="refused", reason=reason
            )
    return ensure(ROUTE_LOCALNET, 1)


def ensure(name: str, value: int, *, at_least: bool = False) -> SysctlResult:
    """Write ``value`` unless the setting already has it.

    With ``at_least``, a setting that is already larger than ``value`` is left alone too.
    """
    before = read_int(name)
    if DesiredSetting(name, value, at_least=at_least).is_met_by(before):
        return SysctlResult(name=name, wanted=value, before=before, result="kept")
    try:
        (ROOT / name).write_text(f"{value}\n", "ascii")
    except OSError as error:
        return SysctlResult(
            name=name,
            wanted=value,
            before=before,
            result="refused",
            reason=error.strerror or str(error),
        )
    return SysctlResult(name=name, wanted=value, before=before, result="written")


def apply_conntrack(settings: Conntrack, cores: int = _CORES) -> list[SysctlResult]:
    """Apply kube-proxy's ``conntrack`` settings, skipping those that are set to 0.

    The conntrack table is never shrunk. Timeouts, however, may be lowered, as in kube-proxy 1.36.
    For example, the default settings cut the kernel's five-day timeout for established TCP
    connections to one day.

    If a configured value isn't applied as given, the ``reason`` of its result says why.
    """
    outcomes = []
    for name, value, at_least, note in desired_conntrack(settings, cores):
        outcome = _add_reason(ensure(name, value, at_least=at_least), note)
        if name == _MAX_ENTRIES and outcome.result == "kept" and outcome.before != value:
            outcome = _add_reason(outcome, "onenth never shrinks the conntrack table")
        outcomes.append(outcome)
    return outcomes


def desired_conntrack(settings: Conntrack, cores: int = _CORES) -> Iterator[DesiredSetting]:
    """Yield what ``apply_conntrack`` would write, in order."""
    if settings.max_per_core > 0:
        entries, note = _table_size(settings, cores)
        yield DesiredSetting(_MAX_ENTRIES, entries, at_least=True, note=note)
        yield DesiredSetting(HASH_SIZE, entries // _ENTRIES_PER_BUCKET, at_least=True)

    timeouts = {
        "tcp_timeout_established": settings.tcp_established_timeout,
        "tcp_timeout_close_wait": settings.tcp_close_wait_timeout,
        "udp_timeout": settings.udp_timeout,
        "udp_timeout_stream": settings.udp_stream_timeout,
    }
    for name, seconds in timeouts.items():
        if seconds > 0:
            value = whole_seconds(seconds)
            note = "" if value == seconds else f"the kernel takes whole seconds, not {seconds}"
            yield DesiredSetting(_CONNTRACK + name, value, note=note)

    if settings.tcp_be_liberal:
        yield DesiredSetting(TCP_BE_LIBERAL, 1)


def whole_seconds(timeout: float) -> int:
    """Round a conntrack timeout down, but not to 0, which would expire every entry at once."""
    return max(int(timeout), 1)


def _table_size(settings: Conntrack, cores: int) -> tuple[int, str]:
    """Return ``(value for nf_conntrack_max, note for the user)``.

    The value is normally ``maxPerCore`` times ``cores``, and the note is empty. A note is given if
    the value was capped, or if ``conntrack.min`` overrode a custom ``maxPerCore``.
    """
    scaled = settings.max_per_core * cores
    is_default = settings.max_per_core == DEFAULT_CONNTRACK_PER_CORE
    entries = max(min(scaled, _MAX_DEFAULT_ENTRIES) if is_default else scaled, settings.min)
    if entries < scaled:
        return entries, (
            f"the default conntrack.maxPerCore yields {scaled} entries on {cores} cores but is"
            f" capped at {_MAX_DEFAULT_ENTRIES}; raise conntrack.min for a larger table"
        )
    if entries > scaled and not is_default:
        return entries, f"conntrack.maxPerCore yields {scaled} entries, fewer than conntrack.min"
    return entries, ""


def _add_reason(outcome: SysctlResult, reason: str) -> SysctlResult:
    return outcome._replace(reason="; ".join(filter(None, (outcome.reason, reason))))


def tcp_timeouts() -> dict[str, int]:
    """Map each conntrack TCP state, such as ``close_wait``, to its timeout in seconds.

    Raises:
        KernelError: The timeouts can't be read, for example for lack of file descriptors.
    """
    prefix = "nf_conntrack_tcp_timeout_"
    with as_kernel_error("reading the conntrack timeouts"):
        paths = sorted(ROOT.glob(f"net/netfilter/{prefix}*"))
        return {path.name.removeprefix(prefix): int(path.read_text("ascii")) for path in paths}


def node_ports_in_ephemeral_range() -> list[int]:
    """Return the ports in ``NODE_PORTS`` that the kernel may also pick as ephemeral source ports.

    Returns an empty list if the sysctls can't be read, since the result is only used for a warning.
    """
    try:
        first, last = map(int, (ROOT / LOCAL_PORTS).read_text("ascii").split())
        reserved = set(_parse_port_list((ROOT / RESERVED_PORTS).read_text("ascii")))
    except (OSError, ValueError):
        return []
    return [port for port in NODE_PORTS if first <= port <= last and port not in reserved]


def _parse_port_list(text: str) -> Iterator[int]:
    """Yield every port in a list such as ``8080,30000-32767``."""
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        yield from range(int(first), int(last or first) + 1)
