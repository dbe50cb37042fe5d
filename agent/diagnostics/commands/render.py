"""``onenth render``: generate the rules for a set of manifests, without needing a real node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.config.settings import address_policy, algorithm_policy
from agent.diagnostics.commands.desired_state import prepare_desired_state
from agent.diagnostics.commands.failover import destinations_of
from agent.diagnostics.commands.objects import read_manifests
from agent.diagnostics.registry import configured_reader
from agent.failover import elements
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.kernel.sysctl import whole_seconds
from agent.state.model import FailoverLevel
from agent.state.store import DesiredState, Store

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.config.settings import Config
    from agent.diagnostics.commands.objects import Objects
    from agent.state.model import Family
    from agent.state.node import KernelFacts


def render_manifests(
    config: Config,
    families: Iterable[Family],
    facts: KernelFacts,
    *,
    zone: str = "",
    failover_table: bool = False,
) -> tuple[str, Objects]:
    """Return the rules as input for iptables-restore or nft, along with the loaded objects.

    Args:
        config: Supplies the manifest paths, the proxy mode and the other settings.
        families: The IP families to render, in output order.
        facts: The kernel features and node IPs to assume. If it lists no IPs, we combine
            ``config.node_ips``, the Node object's IPs and 127.0.0.1.
        zone: Overrides the Node's zone, unless empty.
        failover_table: Instead of the Service rules, render the ``onenth-failover`` nftables table,
            which steers connections away from failing endpoints.

    Raises:
        InspectionError: A manifest path doesn't exist.
    """
    store = Store(config.hostname_override, address_policy(config), algorithm_policy(config))
    objects = read_manifests(config.manifests, store)
    if zone:
        objects = replace(objects, node=replace(objects.node, zone=zone))
    if not facts.addresses:
        facts = replace(facts, addresses=(*config.node_ips, *objects.node.ips, "127.0.0.1"))

    reader = configured_reader(config, SubprocessRunner())
    texts = []
    for family in families:
        desired = prepare_desired_state(config=config, objects=objects, family=family, facts=facts)
        texts.append(
            _render_failover(config, desired, facts) if failover_table else reader.render(desired)
        )
    return "".join(texts), objects


def _render_failover(config: Config, desired: DesiredState, facts: KernelFacts) -> str:
    """Render the failover table as input for nft.

    The table's ``ct timeout`` policies can differ from those on a real node. A running agent bases
    them on the node's TCP conntrack timeouts, but here we only know the timeouts in ``config``.
    """
    family = desired.node.family
    level = config.failover_level
    if level is FailoverLevel.NONE:
        return f"# {family.value}: no table, because failover is none\n"

    configured = {
        "established": config.conntrack.tcp_established_timeout,
        "close_wait": config.conntrack.tcp_close_wait_timeout,
    }
    timeouts = {
        state: whole_seconds(seconds) for state, seconds in configured.items() if seconds > 0
    }
    wanted = elements.all_elements(destinations_of(desired, facts), level)
    commands = elements.render(family, level, timeouts, wanted, desired.node.masquerade_bit)
    return f"# {family.value}: for nft --file\n{commands}"
