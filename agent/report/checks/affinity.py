"""Find the Services with session affinity that have more clients than the kernel remembers."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from agent.addresses import Family
from agent.linux.sysctl import read_int
from agent.proxy.sync.family_syncer import FamilySyncer
from agent.report.checks.findings import Finding, FindingKind

_LIST_LIMIT = "/sys/module/xt_recent/parameters/ip_list_tot"
_LISTS = Path("/proc/thread-self/net/xt_recent")


def check_affinity(family: Family, syncer: FamilySyncer) -> Iterator[Finding]:
    """Report each Service port with a full set, or with a full ``xt_recent`` list and no set."""

    def finding(port: str, text: str, fix: str) -> Finding:
        kind = FindingKind.KERNEL_SETTING
        return Finding(kind=kind, family=family, text=text, service=port, expected=fix)

    for port in sorted(syncer.crowded_ports()):
        text = "new clients get no session affinity: an endpoint's set of clients is full"
        yield finding(port, text, "more endpoints, or a lower timeoutSeconds")

    limit = read_int(_LIST_LIMIT)
    lists = syncer.affinity_lists() if limit else ()
    for port in sorted({port for name, port in lists if _count_clients(name) == limit}):
        text = (
            "session affinity is lost before its timeout: without an IP set, the kernel remembers"
            f" only {limit} clients per endpoint"
        )
        fix = (
            "the NET_RAW capability and the kernel modules ip_set_hash_ip and xt_set (the agent's"
            " log says why it has no IP set); or nftables mode"
        )
        yield finding(port, text, fix)


def _count_clients(name: str) -> int:
    with contextlib.suppress(FileNotFoundError):  # the rules aren't written yet
        return (_LISTS / name).read_bytes().count(b"\n")
    return 0
