"""Periodically check for kernel settings and missing routes that break connections to Services.

The same pass finds what the Node's addresses and ``clusterCIDR`` lack for the current Services.
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from agent import logs
from agent.addresses import EXAMPLE_EXTERNAL_IPS, Family
from agent.errors import KernelError
from agent.linux.interface_addresses import has_interface
from agent.linux.routes import egress_interfaces
from agent.linux.sysctl import DesiredSetting
from agent.proxy.node_addresses import CILIUM_INTERFACE
from agent.proxy.state.model import ServicePort
from agent.proxy.state.store import Store
from agent.proxy.sync.events import CiliumFound, ConditionChecked, ReportEvent
from agent.proxy.sync.family_syncer import FamilySyncer
from agent.report.checks.affinity import check_affinity
from agent.report.checks.findings import Finding, FindingKind, repeated_findings
from agent.report.checks.kernel_settings import (
    check_bridges,
    check_cluster_ips,
    check_configured_sysctls,
    check_kernel_settings,
)
from agent.report.checks.pod_routes import check_pod_routes
from agent.report.conditions import ProxyCondition

_CHECK_INTERVAL_SECONDS = 30.0
_RETRY_DELAY_SECONDS = 10.0
_CHECK_REMEDY = "enough free file descriptors and memory for the agent"
#: When a problem appears or disappears, the next check runs after this short delay to confirm that.
RECHECK_DELAY_SECONDS = 2.0
#: The size limit for each of three samples: cluster IPs, local endpoints and remote endpoints.
#: Checking an endpoint takes about 2 ms.
_MAX_SAMPLE_SIZE = 10
_SERVICES_PER_SAMPLED_IP = 10


class KernelCheck:
    """Checks kernel settings and routes against a sample of cluster IPs and endpoints.

    A problem is reported only if two consecutive checks find it, because a route can be missing
    briefly.

    Args:
        report: Receives a ``ConditionChecked`` event per IP family after each check, and
            ``CiliumFound`` if Cilium is running on the node.
        masquerade_all: Whether all cluster IP traffic is masqueraded. If so, the bridge netfilter
            settings aren't checked. They only matter for replies bridged directly between pods,
            and masquerading sends replies to the node instead.
        pod_ranges: The cluster's pod CIDRs, used to detect missing routes to pods. If empty, that
            check is skipped.
        sysctls: The values that the configuration asks for.
        init_command: The command that sets them, for a user to run.
    """

    def __init__(
        self,
        store: Store,
        syncers: Mapping[Family, FamilySyncer],
        report: ReportEvent,
        *,
        masquerade_all: bool,
        pod_ranges: Sequence[str] = (),
        sysctls: Sequence[DesiredSetting] = (),
        init_command: str = "",
    ) -> None:
        self._store = store
        self._syncers = syncers
        self._report = report
        self._masquerade_all = masquerade_all
        self._pod_ranges = pod_ranges
        self._sysctls = sysctls
        self._init_command = init_command
        self._reported: dict[Family, list[str]] = {family: [] for family in syncers}
        self._next_check_at = 0.0
        self._previous: list[Finding] = []
        self._warned_families: set[Family] = set()

    def step(self) -> None:
        """Check every IP family and report the results, or do nothing if no check is due yet."""
        if time.monotonic() < self._next_check_at:
            return
        try:
            self._check_all()
        except (KernelError, OSError) as error:  # usually a lack of file descriptors
            logs.get().warning("cannot check kernel settings, retrying", error=str(error))
            failure = f"kernel settings cannot be checked: {error} (should be: {_CHECK_REMEDY})"
            for family, problems in self._reported.items():
                self._set_problems(family, [*problems, failure])
            self._next_check_at = time.monotonic() + _RETRY_DELAY_SECONDS

    def _check_all(self) -> None:
        # Cilium load-balances pod traffic to cluster IPs itself, bypassing our rules. Look for it
        # on every check, because it often starts after the agent.
        if has_interface(CILIUM_INTERFACE):
            self._report(CiliumFound())

        findings: list[Finding] = []
        for family in self._syncers:
            self._warn_of_missing_pod_range(family)
            findings += self.check(family)

        confirmed = repeated_findings(self._previous, findings, is_resampled=True)
        for family in self._syncers:
            self._reported[family] = [each.message for each in confirmed if each.family is family]
            self._set_problems(family, self._reported[family])

        is_settled = len(self._previous) == len(findings) == len(confirmed)
        delay = _CHECK_INTERVAL_SECONDS if is_settled else RECHECK_DELAY_SECONDS
        self._next_check_at = time.monotonic() + delay
        self._previous = findings

    def _set_problems(self, family: Family, texts: Iterable[str]) -> None:
        cases = {text: {"problem": text} for text in texts}
        self._report(ConditionChecked(ProxyCondition.KERNEL_PROBLEM, cases, family))

    def check(self, family: Family, size: int = _MAX_SAMPLE_SIZE) -> Iterator[Finding]:
        """Check once, sampling up to ``size`` IPs. Raises KernelError or OSError."""
        endpoints = egress_interfaces(self._sample_endpoints(family, size))
        yield from check_kernel_settings(family, endpoints, EXAMPLE_EXTERNAL_IPS[family])
        yield from check_cluster_ips(family, self._sample_cluster_ips(family, size))
        if self._pod_ranges:
            yield from check_pod_routes(family, endpoints, self._pod_ranges)
        if not self._masquerade_all:
            yield from check_bridges(family, endpoints)
        yield from check_affinity(family, self._syncers[family])
        yield from self._check_node_ports(family)
        if family is next(iter(self._syncers)):  # the families share these sysctls
            yield from check_configured_sysctls(family, self._sysctls, self._init_command)

    def _check_node_ports(self, family: Family) -> Iterator[Finding]:
        """Report node ports that are limited to the Node's primary IP, if it doesn't have one."""
        node = self._syncers[family].node
        is_closed = not node.ip and node.node_port_ips == ()
        if is_closed and any(port.node_port for port in self._service_ports(family)):
            yield Finding(
                kind=FindingKind.NODE_PORTS_CLOSED,
                family=family,
                text=f"node ports are closed, because the Node has no {family.value} address",
                expected="an address in the Node's status (see the kubelet's --node-ip), or a CIDR"
                " in nodePortAddresses",
            )

    def _warn_of_missing_pod_range(self, family: Family) -> None:
        """Warn once if ``clusterCIDR`` is set, but lacks an IP family that Services use."""
        is_missing = bool(self._pod_ranges) and self._syncers[family].node.detect_local is None
        if is_missing and family not in self._warned_families and any(self._service_ports(family)):
            self._warned_families.add(family)
            logs.get().warning(
                "clusterCIDR lacks an IP family that Services use",
                family=family.value,
                effect="the rules can't tell pods from external clients, which affects"
                " masquerading and externalTrafficPolicy: Local",
                remedy="add the family's pod CIDR to clusterCIDR, or set detectLocalMode",
            )

    def _service_ports(self, family: Family) -> Iterator[ServicePort]:
        return (port for record in self._store for port in record.service_ports(family))

    def _sample_cluster_ips(self, family: Family, size: int) -> set[str]:
        """Sample the cluster IPs of the most recently changed Services."""
        records = islice(self._store, size * _SERVICES_PER_SAMPLED_IP)
        ips = {port.cluster_ip for record in records for port in record.service_ports(family)}
        return _sample_evenly(ips - {""}, size)

    def _sample_endpoints(self, family: Family, size: int) -> set[str]:
        """Sample the IPs of ready endpoints from the most recently changed Services.

        Local and remote endpoints are sampled separately, so that both are represented.
        """
        local = set[str]()
        remote = set[str]()
        for record in islice(self._store, size * _SERVICES_PER_SAMPLED_IP):
            if not record.service_ports(family):
                continue
            for state in record.slices.values():
                if state.family is not family:
                    continue
                for endpoint in state.endpoints:
                    if endpoint.ready:
                        addresses = local if endpoint.local else remote
                        addresses.add(endpoint.ip)
        return _sample_evenly(local, size) | _sample_evenly(remote, size)


def _sample_evenly(addresses: Iterable[str], size: int) -> set[str]:
    """Return up to ``size`` addresses, evenly spaced in string sort order."""
    ordered = sorted(addresses)
    return set(ordered[:: len(ordered) // size + 1])
