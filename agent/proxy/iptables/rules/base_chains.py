"""The iptables rules that don't depend on any Service.

These include the jumps from built-in chains to the KUBE-* chains, the masquerading and forwarding
rules, and the rule that keeps other hosts from reaching 127.0.0.0/8 or posing as it.
"""

import msgspec

from agent.addresses import Family, is_loopback
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.syntax.canonical import canonical
from agent.proxy.iptables.syntax.rule import comment, rule
from agent.proxy.state.model import COUNTER_INVALID, WSL_LOOPBACK, NodeConfig

NODE_PORTS_COMMENT = "kubernetes service nodeports; NOTE: this must be the last rule in this chain"
LOOPBACK_SOURCE_COMMENT = "block incoming packets with a loopback source"
LOOPBACK_DESTINATION_COMMENT = "block incoming packets sent to a loopback address"
#: The part of the localnet guard that the kubelet lacks. It can't be in KUBE-FIREWALL, since OUTPUT
#: jumps there too, and no match tells the node's own DNATed packets from a neighbor's.
INPUT_FIREWALL = "KUBE-FIREWALL-INPUT"
#: Keeps a rule in INPUT from accepting a packet that the localnet guard has yet to see.
NOT_LOOPBACK = "! -s 127.0.0.0/8 ! -d 127.0.0.0/8"

#: The chains that each table has even if there are no Services, in creation order.
BASE_CHAINS: dict[str, tuple[str, ...]] = {
    "filter": (
        chain_names.SERVICES,
        chain_names.EXTERNAL_SERVICES,
        chain_names.FORWARD,
        chain_names.NODEPORTS,
        chain_names.PROXY_FIREWALL,
    ),
    "nat": (
        chain_names.SERVICES,
        chain_names.NODEPORTS,
        chain_names.POSTROUTING,
        chain_names.MARK_MASQ,
    ),
}
#: The tables that get a KUBE-PROXY-CANARY chain, as they do with kube-proxy. Nothing jumps to it.
CANARY_TABLES = ("mangle", "nat", "filter")


class BaseJump(msgspec.Struct, frozen=True):
    """A rule that jumps from the built-in chain ``source`` to the KUBE-* chain ``target``.

    Each jump is inserted at the top of its chain, so they end up in reverse insertion order.
    """

    table: str
    source: str
    target: str
    rule: str

    def is_same(self, printed: str) -> bool:
        """Return whether a rule read from the kernel is this jump.

        The targets must be equal, but ``printed`` may have only a subset of this jump's match
        conditions, because some iptables binaries omit a condition when printing a rule.
        """
        if not printed.endswith(f"-j {self.target}"):  # don't parse other programs' rules
            return False
        ours, theirs = canonical(self.rule), canonical(printed)
        return theirs.target == ours.target and set(theirs.matches) <= set(ours.matches)


def _jump(table: str, source: str, target: str, text: str = "", *, new: bool = False) -> BaseJump:
    state = "-m conntrack --ctstate NEW" if new else ""
    return BaseJump(table, source, target, rule(state, comment(text) if text else "", to=target))


_EXTERNAL = "kubernetes externally-visible service portals"
_PORTALS = "kubernetes service portals"
_BALANCER = "kubernetes load balancer firewall"
JUMPS: tuple[BaseJump, ...] = (
    _jump("filter", "INPUT", chain_names.EXTERNAL_SERVICES, _EXTERNAL, new=True),
    _jump("filter", "FORWARD", chain_names.EXTERNAL_SERVICES, _EXTERNAL, new=True),
    _jump("filter", "INPUT", chain_names.NODEPORTS, "kubernetes health check service ports"),
    _jump("filter", "FORWARD", chain_names.SERVICES, _PORTALS, new=True),
    _jump("filter", "OUTPUT", chain_names.SERVICES, _PORTALS, new=True),
    _jump("filter", "FORWARD", chain_names.FORWARD, "kubernetes forwarding rules"),
    _jump("filter", "INPUT", chain_names.PROXY_FIREWALL, _BALANCER, new=True),
    _jump("filter", "OUTPUT", chain_names.PROXY_FIREWALL, _BALANCER, new=True),
    _jump("filter", "FORWARD", chain_names.PROXY_FIREWALL, _BALANCER, new=True),
    _jump("nat", "OUTPUT", chain_names.SERVICES, _PORTALS),
    _jump("nat", "PREROUTING", chain_names.SERVICES, _PORTALS),
    _jump("nat", "POSTROUTING", chain_names.POSTROUTING, "kubernetes postrouting rules"),
)
#: The jumps to the localnet guard: the kubelet's chain KUBE-FIREWALL, and ``INPUT_FIREWALL``. Like
#: kube-proxy, onenth adds them when the guard is needed, but never deletes them: the kubelet uses
#: its chain too, and the ``route_localnet`` sysctl, which exposes 127.0.0.0/8, is never turned off.
KUBELET_JUMPS: tuple[BaseJump, ...] = (
    _jump("filter", "INPUT", chain_names.KUBELET_FIREWALL),
    _jump("filter", "OUTPUT", chain_names.KUBELET_FIREWALL),
    _jump("filter", "INPUT", INPUT_FIREWALL),
)


def base_jumps(node: NodeConfig) -> tuple[BaseJump, ...]:
    """Return the jumps that this node's built-in chains need, in insertion order."""
    if needs_localnet_guard(node):
        return JUMPS + KUBELET_JUMPS
    return JUMPS


def masquerade_mark(node: NodeConfig) -> int:
    """Return the packet mark that requests masquerading, such as 0x4000 for bit 14."""
    return 1 << node.masquerade_bit


def static_chains(node: NodeConfig) -> dict[tuple[str, str], list[str]]:
    """Return the rules of the chains that do not depend on Services, by table and chain."""
    mark = f"{masquerade_mark(node):#08x}"
    masquerade = "MASQUERADE --random-fully" if node.random_fully else "MASQUERADE"
    chains = {
        ("filter", chain_names.FORWARD): _forward_rules(node, mark),
        ("nat", chain_names.POSTROUTING): [
            rule(f"-m mark ! --mark {mark}/{mark}", to="RETURN"),
            # Clear the mark, or a packet that traverses this chain again after tunnel encapsulation
            # would be masqueraded twice.
            rule(to=f"MARK --xor-mark {mark}"),
            rule(comment("kubernetes service traffic requiring SNAT"), to=masquerade),
        ],
        ("nat", chain_names.MARK_MASQ): [rule(to=f"MARK --or-mark {mark}")],
    }
    if needs_localnet_guard(node):
        chains |= {("filter", name): rules for name, rules in guard_chains().items()}
    return chains


def needs_localnet_guard(node: NodeConfig) -> bool:
    """Return whether the IPv4 ``route_localnet`` sysctl exposes 127.0.0.0/8 to other hosts.

    The sysctl is required for localhost node ports, but may also be on for unrelated reasons.
    """
    return node.family is Family.V4 and (node.localhost_node_ports or node.route_localnet)


def guard_chains() -> dict[str, list[str]]:
    """Return the rules of the localnet guard's chains in the filter table, by chain."""
    return {
        chain_names.KUBELET_FIREWALL: [localnet_guard()],
        INPUT_FIREWALL: [rule(f"-i {WSL_LOOPBACK}", to="RETURN"), *_incoming_guard("lo")],
    }


def localnet_guard() -> str:
    """Return the rule that drops packets from other hosts to 127.0.0.0/8 (CVE-2020-8558).

    The kubelet writes an identical rule.
    """
    return rule(
        comment("block incoming localnet connections"),
        "-d 127.0.0.0/8 ! -s 127.0.0.0/8",
        "-m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT",
        to="DROP",
    )


def _incoming_guard(trusted: str) -> list[str]:
    """Return the rules that drop what ``localnet_guard`` lets in, except on a trusted interface.

    Servers would take a packet with a source in 127.0.0.0/8 for the node's own, and it would be
    exempt from ``externalTrafficPolicy: Local``. There is no exception for established flows, since
    a forged packet can match one.

    A packet for a node port on 127.0.0.1 is DNATed before any filter rule sees it, so the second
    rule asks conntrack where it was sent.
    """
    sent_to_loopback = "-m conntrack --ctorigdst 127.0.0.0/8 --ctdir ORIGINAL"
    return [
        rule(comment(LOOPBACK_SOURCE_COMMENT), f"-s 127.0.0.0/8 ! -i {trusted}", to="DROP"),
        rule(comment(LOOPBACK_DESTINATION_COMMENT), f"! -i {trusted}", sent_to_loopback, to="DROP"),
    ]


def _forward_rules(node: NodeConfig, mark: str) -> list[str]:
    # Forwarded packets bypass the guard's chains, and the rules below would accept them. None
    # comes from lo.
    rules = _incoming_guard(WSL_LOOPBACK) if needs_localnet_guard(node) else []
    # NAT isn't applied to packets that conntrack considers INVALID, such as those outside the TCP
    # window. The receiver would reply with an RST that kills the connection, so drop them
    # (kubernetes/kubernetes#74839). nf_conntrack_tcp_be_liberal makes out-of-window packets valid,
    # in which case the rule is omitted.
    if node.drop_invalid:
        count = f"-m nfacct --nfacct-name {COUNTER_INVALID}" if node.count_invalid else ""
        rules.append(rule("-m conntrack --ctstate INVALID", count, to="DROP"))
    rules += [
        rule(comment("kubernetes forwarding rules"), f"-m mark --mark {mark}/{mark}", to="ACCEPT"),
        rule(
            comment("kubernetes forwarding conntrack rule"),
            "-m conntrack --ctstate RELATED,ESTABLISHED",
            to="ACCEPT",
        ),
    ]
    return rules


def node_port_jumps(node: NodeConfig) -> list[str]:
    """Return the final KUBE-SERVICES nat rules, which send packets for node IPs to KUBE-NODEPORTS.

    They match ``node.node_port_ips``, or any local address if that is None. Loopback addresses are
    excluded unless localhost node ports are enabled (IPv4 only).
    """
    note = comment(NODE_PORTS_COMMENT)
    localhost = node.family is Family.V4 and node.localhost_node_ports
    if node.node_port_ips is None:
        loopback = "127.0.0.0/8" if node.family is Family.V4 else "::1/128"
        not_loopback = "" if localhost else f"! -d {loopback}"
        return [rule(note, "-m addrtype --dst-type LOCAL", not_loopback, to=chain_names.NODEPORTS)]
    return [
        rule(note, f"-d {ip}", to=chain_names.NODEPORTS)
        for ip in node.node_port_ips
        if localhost or not is_loopback(ip)
    ]
