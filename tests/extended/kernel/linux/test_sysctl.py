"""Tests for writing conntrack sysctls from inside a network namespace."""

import dataclasses
import os
from pathlib import Path

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.sysctl import TCP_BE_LIBERAL, ensure, read_int
from agent.proxy.conntrack.settings import apply_conntrack
from tests.support.conntrack_settings import NO_CONNTRACK_SETTINGS


def test_sysctl_is_written_only_in_the_current_namespace(namespace: Namespace) -> None:
    host_value = read_int(TCP_BE_LIBERAL)
    wanted = 0 if namespace.call(read_int, TCP_BE_LIBERAL) else 1
    written = namespace.call(ensure, TCP_BE_LIBERAL, wanted)
    again = namespace.call(ensure, TCP_BE_LIBERAL, wanted)

    assert (written.before, written.result, again.result) == (1 - wanted, "written", "kept")
    assert namespace.call(read_int, TCP_BE_LIBERAL) == wanted
    assert read_int(TCP_BE_LIBERAL) == host_value


def test_conntrack_table_size_cannot_be_set_outside_the_initial_namespace(
    namespace: Namespace,
) -> None:
    """Host-wide size settings are reported as refused, but per-namespace timeouts still work."""
    size = Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text(encoding="ascii")
    buckets = read_int("net/netfilter/nf_conntrack_buckets") or 0
    settings = dataclasses.replace(
        NO_CONNTRACK_SETTINGS,
        max_per_core=max(int(size), 4 * buckets + 4) // (os.cpu_count() or 1) + 1,
        tcp_established_timeout=500_000,
        udp_timeout=30,
    )
    outcomes = namespace.call(apply_conntrack, settings)

    assert [
        (outcome.name.rpartition("/")[2], outcome.result, bool(outcome.reason))
        for outcome in outcomes
    ] == [
        ("nf_conntrack_max", "refused", True),
        ("nf_conntrack_buckets", "refused", True),
        ("nf_conntrack_tcp_timeout_established", "written", False),
        ("nf_conntrack_udp_timeout", "kept", False),
    ]
    assert Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text(encoding="ascii") == size
