"""Work out what a node's rules should contain, so that the diagnostic commands can check them.

The desired state is computed per IP family, from the Kubernetes objects, the proxy's configuration
and facts about the node such as its IPs.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import msgspec

from agent.config.settings import node_settings
from agent.diagnostics.commands.actual_state import read_actual, rules_in_use
from agent.diagnostics.commands.objects import has_source, read_objects
from agent.state.node import node_config, node_port_ips
from agent.state.store import DesiredState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.commands.actual_state import FamilyRules, RuleSource
    from agent.diagnostics.commands.node_facts import NodeFacts
    from agent.diagnostics.commands.objects import Notify, Objects
    from agent.diagnostics.reader_interface import ActualRules
    from agent.state.model import Family
    from agent.state.node import KernelFacts


def read_actual_and_desired(
    options: RuleSource, config: Config, notify: Notify
) -> tuple[list[FamilyRules], Objects | None]:
    """Read the node's rules and the Kubernetes objects concurrently.

    The objects are None unless ``config`` names a source or, for the kernel's rules, the
    environment does: ``$KUBECONFIG`` is set, or this process runs in a pod.

    Raises:
        InspectionError: The rules or the objects can't be read.
        HostError: A required binary or privilege is missing.
    """
    with ThreadPoolExecutor(1) as pool:
        actual = pool.submit(read_actual, options, config)
        objects = None
        has_cluster = os.environ.get("KUBECONFIG") or os.environ.get("KUBERNETES_SERVICE_HOST")
        # A dump may come from a different cluster than the one that the environment selects.
        if has_source(config) or (has_cluster and not options.file):
            objects = read_objects(config, notify, lambda: _mode_in_use(actual.result(), config))
        return actual.result(), objects


def _mode_in_use(actual: Sequence[FamilyRules], config: Config) -> str:
    """Return the active proxy's mode, or the configured mode if no proxy has any rules."""
    with_proxy = [rules.in_use for rules in actual if rules.services.proxy]
    return rules_in_use(with_proxy, actual[0].kube_proxy).mode if with_proxy else config.mode


def prepare_desired_state(
    config: Config, objects: Objects, family: Family, facts: KernelFacts
) -> DesiredState:
    """Return one IP family's desired state for the configured proxy mode.

    As a side effect, this records the IPs that serve node ports in ``objects.store``.
    """
    store = objects.store
    settings = msgspec.structs.replace(node_settings(config), name=store.node_name)
    node = node_config(
        family=family,
        settings=settings,
        info=objects.node,
        facts=facts,
        service_cidrs=store.service_cidrs,
    )
    store.set_node_ips(family, node_port_ips(node, facts))
    return DesiredState(node, store)


def prepare_desired_for(
    actual: ActualRules, config: Config, objects: Objects, node: NodeFacts
) -> DesiredState:
    """Return the desired state for the proxy mode of ``actual``, ignoring ``config.mode``."""
    facts = actual.kernel_facts(node.facts)
    return prepare_desired_state(config.with_mode(actual.mode), objects, actual.family, facts)
