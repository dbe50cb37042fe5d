"""Turn the ``conntrack`` settings into sysctls: the size of the table, and its timeouts."""

import os
from collections.abc import Iterator

from agent.linux.sysctl import TCP_BE_LIBERAL, DesiredSetting, SysctlResult, ensure
from agent.proxy.config.settings import DEFAULT_CONNTRACK_PER_CORE, Conntrack

_CONNTRACK = "net/netfilter/nf_conntrack_"
_MAX_ENTRIES = f"{_CONNTRACK}max"
_CORES = os.cpu_count() or 1
#: The upper limit for ``nf_conntrack_max``, to save memory on machines with many cores. It only
#: applies if the ``conntrack.maxPerCore`` setting has its default value.
_MAX_DEFAULT_ENTRIES = 1_048_576
#: The ratio of conntrack entries to hash buckets, which is the kernel's traditional default.
_ENTRIES_PER_BUCKET = 4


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
        yield DesiredSetting(f"{_CONNTRACK}buckets", entries // _ENTRIES_PER_BUCKET, at_least=True)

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
