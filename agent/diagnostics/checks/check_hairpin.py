"""Check whether a pod on a bridge can reach itself through a Service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.node.findings import Finding, FindingKind
from agent.node.kernel_settings import BRIDGE_SETTINGS, KernelQueries

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.state.model import Family


def check_hairpin(
    kernel: KernelQueries, family: Family, pod: str, bridge: str
) -> Iterator[Finding]:
    """Report a bridge port that keeps the pod with IP ``pod`` from reaching itself via a Service.

    With br_netfilter, the DNATed packet stays on the bridge and must leave by the port it arrived
    on, which requires hairpin mode. Without br_netfilter, the node routes the packet, so hairpin
    mode doesn't matter.

    A promiscuous bridge needs hairpin mode too. Although such a bridge passes the packet up to the
    node's IP stack, ``br_nf_local_in`` detaches the conntrack entry that NAT depends on.
    """
    name, option = BRIDGE_SETTINGS[family]
    if not (kernel.setting(name) or kernel.setting(f"/sys/class/net/{bridge}/bridge/{option}")):
        return

    if port := kernel.port_without_hairpin(bridge, pod):
        text = f"hairpin mode is off on port {port} of {bridge}, so {pod} cannot reach itself"
        fix = (
            "on, with hairpinMode in the CNI plugin's configuration; to fix only this pod, run"
            f" 'ip link set {port} type bridge_slave hairpin on' on the node"
        )
        yield Finding(kind=FindingKind.KERNEL_SETTING, family=family, text=text, expected=fix)
