"""Install the firewall rule that makes the ``route_localnet`` sysctl safe to enable.

Without the rule, the sysctl would let other hosts reach this node's 127.0.0.0/8 (CVE-2020-8558).
"""

from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.rules.base_chains import KUBELET_JUMPS, guard_chains, localnet_guard
from agent.proxy.iptables.rules.chain_names import KUBELET_FIREWALL
from agent.proxy.iptables.syntax.canonical import canonical


def write_guard(kernel: Iptables) -> None:
    """Ensure that other hosts can neither reach 127.0.0.0/8 nor pose as it.

    The kubelet writes KUBE-FIREWALL and its jumps too, so only what is missing is added.

    Raises:
        KernelError: The filter table can't be read.
        RestoreError: The rules can't be written.
    """
    lines = []
    for name, rules in guard_chains().items():
        chain = kernel.chain("filter", name)
        if chain is None:
            lines.append(f":{name} - [0:0]")
        lines += [f"-I {name} {rule}" for rule in reversed(rules) if not _contains(chain, rule)]
    lines += [
        f"-I {jump.source} {jump.rule}"
        for jump in KUBELET_JUMPS
        if not _contains(kernel.chain(jump.table, jump.source), jump.rule)
    ]
    if lines:
        kernel.restore("\n".join(("*filter", *lines, "COMMIT", "")))


def has_guard(kernel: Iptables) -> bool:
    """Return whether INPUT leads to the rule that the kubelet also writes, or raise KernelError."""
    rules = {"INPUT": f"-j {KUBELET_FIREWALL}", KUBELET_FIREWALL: localnet_guard()}
    return all(_contains(kernel.chain("filter", name), rule) for name, rule in rules.items())


def _contains(chain: list[str] | None, rule: str) -> bool:
    return canonical(rule) in map(canonical, chain or ())
