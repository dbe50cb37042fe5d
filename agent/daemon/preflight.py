"""Startup checks and kernel setup that run before the agent writes any Service rules."""

import time
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass

from agent import logs
from agent.addresses import Family
from agent.errors import (
    HostError,
    KernelError,
)
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import (
    ROUTE_LOCALNET,
    ephemeral_ports,
)
from agent.migration import mode_differences
from agent.modes import configured_mode
from agent.proxy.config.settings import Config, node_settings
from agent.proxy.kernel_facts import FactsReader
from agent.proxy.mode import Capabilities, ProxyMode
from agent.proxy.prepare_node import prepare_node
from agent.proxy.state.node import NODE_PORTS, KernelFacts, NodeSettings

log = logs.get()


@dataclass(frozen=True)
class PreparedNode:
    """A node that is ready for Service rules, and what the checks found out about it.

    Attributes:
        mode: The configured proxy mode, whose capabilities are known.
        families: The IP families to serve.
    """

    config: Config
    settings: NodeSettings
    mode: ProxyMode
    capabilities: Capabilities
    families: tuple[Family, ...]
    facts_reader: FactsReader

    def kernel_facts(self, family: Family) -> KernelFacts:
        """Read the sysctls, node IPs and kernel features that the rules currently depend on."""
        return self.mode.kernel_facts(family, self.facts_reader.read())


def prepare(config: Config, is_stopping: Callable[[], bool]) -> PreparedNode:
    """Find out what works on this node, and write its kernel settings.

    Raises:
        HostError: A required binary, privilege or IP family is unavailable.
        KernelError: The node has conflicting rules.
    """
    settings = node_settings(config)
    mode = configured_mode(config, SubprocessRunner())
    capabilities = detect_capabilities(mode, is_stopping)
    families = select_families(config, capabilities.missing)
    facts_reader = write_kernel_settings(config, mode, capabilities.missing)
    mode_differences.prepare_to_leave_ipvs_mode()
    return PreparedNode(config, settings, mode, capabilities, families, facts_reader)


def detect_capabilities(mode: ProxyMode, is_stopping: Callable[[], bool]) -> Capabilities:
    """Detect which of the proxy mode's features and IP families work on this node.

    Transient failures, such as timeouts and xtables lock contention, are retried every second until
    ``is_stopping`` returns True. Any other error from ``mode.detect_capabilities`` propagates.
    """
    while True:
        try:
            return mode.detect_capabilities()
        except KernelError as error:
            if not error.is_transient or is_stopping():
                raise
            log.warning("cannot check the node, retrying", error=str(error))
            time.sleep(1.0)


def select_families(config: Config, missing: Mapping[Family, str]) -> tuple[Family, ...]:
    """Return the IP families to serve: those in ``ipFamilies``, or by default all that work.

    ``missing`` maps each family that is unavailable on this node to the reason, which is logged.

    Raises:
        HostError: ``ipFamilies`` lists an unavailable family.
    """
    for family, reason in missing.items():
        log.warning("IP family unavailable", family=family.value, reason=reason)
        if family in config.ip_families:
            raise HostError(f"ipFamilies contains {family.value}, which does not work: {reason}")
    return config.ip_families or tuple(family for family in Family if family not in missing)


def write_kernel_settings(
    config: Config, mode: ProxyMode, missing: Container[Family]
) -> FactsReader:
    """Apply the sysctls and module parameters, logging any that can't be changed.

    ``missing`` holds the IP families that are unavailable on this node.

    Returns:
        A reader for the sysctls and node IPs that the rules depend on. If ``route_localnet``
            couldn't be enabled, the reader reports that node ports on localhost are unavailable.
    """
    if shared := ephemeral_ports(NODE_PORTS):
        log.warning(
            "ephemeral port range overlaps the node port range; outgoing connections may fail",
            ports=len(shared),
            first=shared[0],
            last=shared[-1],
            remedy="change net.ipv4.ip_local_port_range or net.ipv4.ip_local_reserved_ports",
        )

    outcomes = prepare_node(config, mode, [family for family in Family if family not in missing])
    for outcome in outcomes:
        change = {"name": outcome.name, "before": outcome.before, "wanted": outcome.wanted}
        if outcome.result == "refused":
            log.warning("cannot change kernel setting", **change, reason=outcome.reason)
            continue
        if outcome.result == "written":
            log.info("kernel setting changed", **change)
        if outcome.reason:
            log.info("kernel setting differs from configuration", **change, reason=outcome.reason)

    refused = {outcome.name for outcome in outcomes if outcome.result == "refused"}
    return FactsReader(localnet=ROUTE_LOCALNET not in refused)
