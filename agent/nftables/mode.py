"""The nftables implementation of ``ProxyMode``, which documents each method's contract.

Besides the main ``onenth`` table, this mode can own two small tables. ``onenth-loopback`` keeps
other hosts from reaching 127.0.0.0/8 while the ``route_localnet`` sysctl is enabled. The other is
the placeholder for Calico (see ``kernel.calico``).
"""

import functools
import platform
import time
from collections.abc import Callable, Sequence

from agent import logs
from agent.addresses import Family
from agent.errors import HostError, RestoreError
from agent.linux.nft.runner import NftRunner, find_program, is_installed
from agent.linux.nftables_netlink import NO_NFTABLES_MESSAGE, is_missing, read_counter
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner
from agent.nftables.kernel import calico, program
from agent.nftables.kernel.loopback_table import write_loopback_table
from agent.nftables.rules.chains import TABLE
from agent.nftables.rules.table_content import DesiredTable, dry_run_commands
from agent.nftables.sync.syncer import NftablesSyncer
from agent.proxy.mode import Capabilities
from agent.proxy.state.model import COUNTER_INVALID, NodeConfig
from agent.proxy.state.node import KernelFacts
from agent.proxy.sync.family_syncer import Measure


class NftablesMode:
    """Programs Services as sets and maps in one ``onenth`` table per IP family."""

    name = "nftables"
    failure_metrics = (
        "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
        "kubeproxy_sync_proxy_rules_nftables_cleanup_failures_total",
    )
    sync_cpu_factor = 5  # a sync is cheap in a cluster of any size, so favor latency
    uses_service_cidrs = True

    def __init__(self, runner: Runner) -> None:
        self._runner = runner

    def require_programs(self) -> None:
        """Raise ToolMissingError if nft is not installed."""
        find_program()

    def versions(self) -> dict[str, str | None]:
        """Return ``{"nft": version}``, where the version is None if nft is not installed."""
        return {"nft": NftRunner(self._runner).version() if is_installed() else None}

    def backend(self) -> str:
        """Return ``nftables``. Unlike iptables mode, this mode has no choice of backends."""
        return self.name

    def detect_capabilities(self) -> Capabilities:
        """Detect and log the usable IP families by running ``nft --check`` on a sample table.

        Raises:
            ToolMissingError: nft is not installed.
            HostError: Neither IP family works.
            KernelError: The check failed for a transient reason, and can be retried.
        """
        nft = NftRunner(self._runner)
        if is_missing():
            raise HostError(
                f"cannot use nftables mode because {NO_NFTABLES_MESSAGE}: set mode to iptables"
            )

        version = nft.version()
        missing: dict[Family, str] = {}
        for family in Family:
            try:
                commands = dry_run_commands(NodeConfig(family, ""))
                nft.write(commands, table=f"{family.nft_name} {TABLE}", check=True)
            except RestoreError as error:
                if error.is_transient:
                    raise
                missing[family] = str(error)

        if len(missing) == len(Family):
            raise HostError(
                f"cannot use nftables mode with nft {version} and Linux"
                f" {platform.release()}: {missing[Family.V4]}. It requires Linux 5.13, and the nft"
                " and kernel options listed in docs/compatibility.md."
                " Check these requirements, or set mode to iptables"
            )
        families = [family.value for family in Family if family not in missing]
        logs.get().info("nftables", version=version, path=str(nft.program), families=families)
        return Capabilities(version=version, description=version, missing=missing)

    def write_loopback_guard(self) -> None:
        """Write the table that drops packets from other hosts to 127.0.0.0/8."""
        write_loopback_table(self._runner)

    def kernel_facts(self, _family: Family, facts: KernelFacts) -> KernelFacts:
        """Return ``facts`` unchanged, as this mode's rules use no optional kernel features."""
        return facts

    def syncer(
        self, node: NodeConfig, runner: Runner, measure: Measure, ruleset: RulesetPoller
    ) -> NftablesSyncer:
        """Create the syncer for ``node.family``."""
        kernel = program.Nft(node.family, runner, ruleset)
        keeps_placeholder = calico.needs_placeholder(node.family)
        if keeps_placeholder:
            calico.warn_of_reboot(node.family)
        return NftablesSyncer(
            DesiredTable(node),
            kernel,
            time.monotonic,
            measure=measure,
            keeps_placeholder=keeps_placeholder,
        )

    def packet_counters(self, families: Sequence[Family]) -> dict[str, Callable[[], float | None]]:
        """Return a reader for this mode's only counter: packets that conntrack deems invalid."""
        return {COUNTER_INVALID: functools.partial(read_counter, families, TABLE, COUNTER_INVALID)}
