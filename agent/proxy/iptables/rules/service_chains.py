"""Compile one Service port into its KUBE-SVC, -SVL, -EXT, -FW and per-endpoint -SEP chains.

A dispatch chain jumps to one of these:

- SVC and SVL pick an endpoint, for the Cluster and Local traffic policies respectively. Cluster IP
  traffic goes straight to one of them. The endpoint's SEP chain then performs the DNAT.
- EXT receives traffic to node ports, external IPs and load balancer IPs, and passes it on to SVC or
  SVL. It decides whether to masquerade, and lets this node and its pods bypass
  ``externalTrafficPolicy: Local``.
- FW comes before EXT if ``loadBalancerSourceRanges`` restricts access to the load balancer IPs.

With n endpoints, SVC or SVL has n load balancing rules, which the kernel evaluates once per
connection. Rule i (counting from 0) matches with probability 1/(n-i), so the last one always
matches. A connection reaches rule i with probability (n-i)/n, so each endpoint is picked with
probability (n-i)/n * 1/(n-i) = 1/n.

With round robin, rule i uses a counter to match exactly one in every n-i connections that reach it.
Any n consecutive connections then go to n different endpoints, whatever the counters start at.

With session affinity, the SEP chain records the client in an IP set and in an ``xt_recent`` list,
and SVC or SVL looks it up in both before load balancing. The list holds only 100 clients, but it is
what kube-proxy uses, so those stay put when either proxy takes over. It also needs no IP sets.
"""

import enum
from collections.abc import Callable, Sequence

import msgspec

from agent.addresses import SocketAddress, contains
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.base_chains import (
    NOT_LOOPBACK,
    masquerade_mark,
    needs_localnet_guard,
)
from agent.proxy.iptables.rules.chain_names import MARK_MASQ
from agent.proxy.iptables.syntax.rule import comment, protocol_match, rule
from agent.proxy.state.model import (
    COUNTER_LOCALHOST,
    Algorithm,
    DetectLocal,
    Endpoint,
    NodeConfig,
    ServicePort,
)
from agent.proxy.state.topology import Selection

#: (chain name, rules), where each rule is iptables-restore text without the ``-A CHAIN`` prefix.
NamedRules = tuple[str, tuple[str, ...]]


class DispatchChain(enum.Enum):
    """A chain that matches packets to Service ports. The value is ``(table, chain name)``."""

    NAT_SERVICES = ("nat", chain_names.SERVICES)
    NAT_NODEPORTS = ("nat", chain_names.NODEPORTS)
    SERVICES = ("filter", chain_names.SERVICES)
    EXTERNAL = ("filter", chain_names.EXTERNAL_SERVICES)
    NODEPORTS = ("filter", chain_names.NODEPORTS)
    FIREWALL = ("filter", chain_names.PROXY_FIREWALL)

    def __init__(self, table: str, chain: str) -> None:
        self.table = table
        self.chain = chain


class DispatchRule(msgspec.Struct, frozen=True, gc=False):
    """A rule for the dispatch chain ``place``, along with the destination that it matches."""

    place: DispatchChain
    address: str  # empty for a node port
    protocol: str
    port: int
    text: str
    is_cluster_ip: bool = False


class CompiledServicePort(msgspec.Struct, frozen=True, gc=False):
    """A Service port's own chains, and the rules that it adds to the shared dispatch chains."""

    chains: tuple[NamedRules, ...] = ()  # all in the nat table; the SEP chains come last
    dispatch_rules: tuple[DispatchRule, ...] = ()
    round_robins: tuple[NamedRules, ...] = ()  # the subset of ``chains`` that uses round robin
    #: For each SEP chain with session affinity, its IP set, or "" if it has none.
    client_sets: tuple[tuple[str, str], ...] = ()
    no_local_internal: bool = False  # traffic to the cluster IP is dropped: no endpoint is local
    no_local_external: bool = False  # external traffic is dropped: no endpoint is local


def no_sets(_name: str) -> bool:
    """The default for ``has_set``: the rules must load on a node that has no IP sets."""
    return False


def compile_port(
    port: ServicePort,
    selection: Selection,
    node: NodeConfig,
    *,
    comments: bool,
    has_set: Callable[[str], bool] = no_sets,
) -> CompiledServicePort:
    """Compile a Service port's rules, given the endpoints selected for this node.

    If ``comments`` is False, as in large clusters, per-endpoint rules are written without comments.
    ``has_set`` says whether the rules for session affinity may use the IP set with a given name.
    """
    return _Compiler(port, selection, node, comments=comments, has_set=has_set).run()


class _Compiler:
    """The working state of a single ``compile_port`` call."""

    def __init__(
        self,
        port: ServicePort,
        selection: Selection,
        node: NodeConfig,
        *,
        comments: bool,
        has_set: Callable[[str], bool],
    ) -> None:
        self.port = port
        self.selection = selection
        self.node = node
        self.comments = comments
        self.name = port.name

        digest = chain_names.service_hash(self.name, port.protocol)
        self.svc = chain_names.SVC + digest
        self.svl = chain_names.SVL + digest
        self.ext = chain_names.EXT + digest
        self.fw = chain_names.FW + digest
        #: Maps each endpoint's ``ip:port`` to the name of its SEP chain.
        self.sep = {
            endpoint.address: chain_names.endpoint_chain(self.name, port.protocol, endpoint.address)
            for endpoint in selection.reachable
        }
        self.client_sets: dict[str, str] = {}
        for chain in self.sep.values() if port.affinity_seconds else ():
            name = chain_names.client_set(chain, node.family)
            self.client_sets[chain] = name if has_set(name) else ""

        usable = selection.usable  # whether any node has a usable endpoint
        # With a Local traffic policy, only the endpoints on this node count.
        self.has_internal_endpoints = usable and (bool(selection.local) or not port.internal_local)
        self.has_external_endpoints = usable and (bool(selection.local) or not port.external_local)
        self.internal_chain = self.svl if port.internal_local else self.svc
        self.restricted = port.is_restricted and not port.is_closed  # whether it has an FW chain
        #: The restricted ``ip:port`` pairs. A DNAT to an endpoint at one of them changes nothing.
        self.untranslated = {
            Endpoint(ip, port.port).address for ip in port.load_balancer_ips if self.restricted
        }
        self.protocol = protocol_match(port.protocol)
        self.dispatch: list[DispatchRule] = []
        self.round_robins: list[str] = []

    def run(self) -> CompiledServicePort:
        usable = self.selection.usable
        own = self._own_chains()
        self._add_dispatch_rules()
        return CompiledServicePort(
            chains=(*own.items(), *map(self._endpoint_chain, self.selection.reachable)),
            dispatch_rules=tuple(self.dispatch),
            round_robins=tuple([(chain, own[chain]) for chain in self.round_robins]),
            client_sets=tuple(self.client_sets.items()),
            no_local_internal=usable and not self.has_internal_endpoints,
            no_local_external=usable and not self.has_external_endpoints,
        )

    # Dispatch rules -----------------------------------------------------------------------------

    def _add_dispatch_rules(self) -> None:
        port = self.port
        if port.cluster_ip and self.has_internal_endpoints:
            target = self.internal_chain
            self._add(DispatchChain.NAT_SERVICES, port.cluster_ip, "cluster IP", target)
        elif port.cluster_ip:
            self._add(DispatchChain.SERVICES, port.cluster_ip, *self._no_endpoints_verdict())

        for address in port.external_ips:
            self._add_external(address, "external IP", self.ext)
        for address in port.load_balancer_ips:
            if port.is_closed:
                self._close(address)
            elif self.restricted:
                self._add_external(address, "loadbalancer IP", self.fw)
                self._deny_others(address)
            else:
                self._add_external(address, "loadbalancer IP", self.ext)

        if port.node_port:
            self._add_node_port(port.node_port)
        if number := port.health_check_node_port:
            note = comment(f"{self.name} health check node port")
            unguarded = NOT_LOOPBACK if needs_localnet_guard(self.node) else ""
            text = rule(note, unguarded, protocol_match("tcp"), f"--dport {number}", to="ACCEPT")
            self._append(DispatchChain.NODEPORTS, ("tcp", "", number), text)

    def _add(
        self, place: DispatchChain, address: str, what: str, target: str, *, only: str = ""
    ) -> None:
        is_external = address != self.port.cluster_ip
        not_node = "-m addrtype ! --dst-type LOCAL" if self.port.spares_node and is_external else ""
        note = comment(f"{self.name} {what}")
        text = rule(note, self._destination_match(address), not_node, only, to=target)
        self._append(place, (self.port.protocol, address, self.port.port), text)

    def _deny_others(self, address: str) -> None:
        """Block the packets that are still addressed to a load balancer IP after the FW chain."""
        if not self.selection.usable:  # the filter table rejects them already
            self._add(DispatchChain.NAT_SERVICES, address, "has no endpoints", self.fw)
            return

        # If a host network pod listens on that very IP and port, the allowed clients' packets are
        # among them, so its SEP chain marks those. Only a flow's first packet visits the nat table,
        # but conntrack doesn't confirm a flow whose first packet is dropped.
        only = ""
        if Endpoint(address, self.port.port).address in self.sep:
            mark = f"{masquerade_mark(self.node):#08x}"
            only = f"-m mark ! --mark {mark}/{mark} -m conntrack ! --ctstatus CONFIRMED"
        what = f"traffic not accepted by {self.fw}"
        self._add(DispatchChain.FIREWALL, address, what, "DROP", only=only)

    def _close(self, address: str) -> None:
        """Drop all packets to a load balancer IP, which later nat rules must not translate."""
        self._add(DispatchChain.NAT_SERVICES, address, "is closed", "ACCEPT")
        self._add(DispatchChain.FIREWALL, address, "is closed", "DROP")

    def _append(self, place: DispatchChain, destination: SocketAddress, text: str) -> None:
        protocol, address, port = destination
        is_cluster_ip = bool(address) and address == self.port.cluster_ip
        self.dispatch.append(DispatchRule(place, address, protocol, port, text, is_cluster_ip))

    def _destination_match(self, address: str) -> str:
        return f"{self.protocol} -d {address} --dport {self.port.port}"

    def _no_endpoints_verdict(self) -> tuple[str, str]:
        """Return ``(reason, target)`` for a rule that blocks traffic with no endpoint.

        The target is REJECT if the port has no usable endpoints at all. It is DROP if the traffic
        policy is Local and all usable endpoints are on other nodes.
        """
        if self.selection.usable:
            return "has no local endpoints", "DROP"
        return "has no endpoints", "REJECT"

    def _add_external(self, address: str, what: str, chain: str) -> None:
        if self.selection.usable:
            self._add(DispatchChain.NAT_SERVICES, address, what, chain)
        if not self.has_external_endpoints:
            self._add(DispatchChain.EXTERNAL, address, *self._no_endpoints_verdict())

    def _add_node_port(self, number: int) -> None:
        to_port = f"--dport {number}"

        def add(place: DispatchChain, *matches: str, to: str) -> None:
            self._append(place, (self.port.protocol, "", number), rule(*matches, to=to))

        if self.selection.usable:
            note = comment(self.name)
            place = DispatchChain.NAT_NODEPORTS
            if self.node.localhost_node_ports and self.node.count_localhost:
                count = f"-m nfacct --nfacct-name {COUNTER_LOCALHOST}"
                add(place, note, self.protocol, "-d 127.0.0.0/8", to_port, count, to=self.ext)
            add(place, note, self.protocol, to_port, to=self.ext)
        if not self.has_external_endpoints:
            reason, target = self._no_endpoints_verdict()
            note = comment(f"{self.name} {reason}")
            to_node = "-m addrtype --dst-type LOCAL"
            add(DispatchChain.EXTERNAL, note, to_node, self.protocol, to_port, to=target)

    # Chains ------------------------------------------------------------------------------

    def _own_chains(self) -> dict[str, tuple[str, ...]]:
        """Map each SVC, SVL, EXT and FW chain that the port needs to its rules."""
        port = self.port
        selection = self.selection
        chains: dict[str, list[str]] = {}
        if self.has_internal_endpoints:
            chains[self.internal_chain] = self._masquerade_internal()
        if port.externally_accessible and selection.usable:
            chains[self.ext] = self._external_chain()
        if self.restricted:
            chains[self.fw] = self._firewall_chain()
        if port.uses_cluster_endpoints and selection.cluster:
            chains.setdefault(self.svc, []).extend(self._balance(self.svc, selection.cluster))
        if port.uses_local_endpoints and selection.local:
            chains.setdefault(self.svl, []).extend(self._balance(self.svl, selection.local))
        return {chain: tuple(rules) for chain, rules in chains.items()}

    def _masquerade_internal(self) -> list[str]:
        """Return the rule, if any, that marks cluster IP traffic for masquerading.

        Replies must return through this node, so that it can reverse the DNAT. That is only
        guaranteed if the client is a local pod, so all other clients are masqueraded. With
        ``masquerade_all``, every client is masqueraded.
        """
        local_pods = self._local_match()
        if not self.port.cluster_ip or not (self.node.masquerade_all or local_pods):
            return []
        note = comment(f"{self.name} cluster IP")
        clients = "" if self.node.masquerade_all else f"! {local_pods}"
        return [rule(note, self._destination_match(self.port.cluster_ip), clients, to=MARK_MASQ)]

    def _local_match(self) -> str | None:
        """Return a match for traffic from local pods, or None without ``detectLocalMode``."""
        value = self.node.detect_value
        match self.node.detect_local:
            case DetectLocal.CIDR:
                return f"-s {value}"
            case DetectLocal.BRIDGE:
                return f"-i {value}"
            case DetectLocal.PREFIX:
                return f"-i {value}+"
            case None:
                return None

    def _external_chain(self) -> list[str]:
        rules: list[str] = []

        def add(what: str, *matches: str, to: str) -> None:
            note = comment(f"{what} for {self.name} external destinations")
            rules.append(rule(note, *matches, to=to))

        from_node = "-m addrtype --src-type LOCAL"
        if not self.port.external_local:
            add("masquerade traffic", to=MARK_MASQ)
        else:
            if local_pods := self._local_match():
                add("pod traffic", local_pods, to=self.svc)
            add("masquerade LOCAL traffic", from_node, to=MARK_MASQ)
            add("route LOCAL traffic", from_node, to=self.svc)
        if self.has_external_endpoints:
            rules.append(rule(to=self.svl if self.port.external_local else self.svc))
        return rules

    def _firewall_chain(self) -> list[str]:
        """Return the FW rules, which pass traffic from the allowed source ranges on to EXT.

        Other packets leave the nat table, and are then dropped in the filter table. If the load
        balancer IP is local, a node port or a hostPort with the same number would otherwise DNAT
        them, and the drop would no longer match.
        """
        note = comment(f"{self.name} loadbalancer IP")
        rest = f"other traffic to {self.name} will be dropped by {chain_names.PROXY_FIREWALL}"
        # Allowed packets that find no endpoint go on to the later nat rules, such as a hostPort's.
        targets = [self.ext] if self.selection.usable else []
        targets += [] if self.has_external_endpoints else ["RETURN"]
        sources = self._allowed_sources()
        rules = [rule(note, f"-s {cidr}", to=target) for target in targets for cidr in sources]
        return [*rules, rule(comment(rest), to="ACCEPT")]

    def _allowed_sources(self) -> list[str]:
        allowed = list(self.port.source_ranges)
        # When this node connects to a load balancer IP that is assigned to one of its interfaces,
        # the source address is that IP rather than the node IP. So if the node IP is an allowed
        # source, allow the load balancer IPs as sources too.
        if self.node.ip and any(contains(cidr, self.node.ip) for cidr in allowed):
            allowed += self.port.load_balancer_ips
        return allowed

    # Endpoints ---------------------------------------------------------------------------

    def _balance(self, chain: str, endpoints: Sequence[Endpoint]) -> list[str]:
        """Return the rules that pick an endpoint: session affinity first, then load balancing."""
        share = _random_share
        if self.port.algorithm is Algorithm.ROUND_ROBIN and len(endpoints) > 1:
            self.round_robins.append(chain)
            share = _round_robin_share
        return self._affinity(endpoints) + self._cascade(endpoints, share)

    def _cascade(self, endpoints: Sequence[Endpoint], share: Callable[[int], str]) -> list[str]:
        """Return the rules that give each of n endpoints 1/n of the connections."""
        rules = []
        for index, endpoint in enumerate(endpoints):
            remaining = len(endpoints) - index
            statistic = share(remaining) if remaining > 1 else ""
            rules.append(rule(self._comment(endpoint), statistic, to=self.sep[endpoint.address]))
        return rules

    def _affinity(self, endpoints: Sequence[Endpoint]) -> list[str]:
        """Return the session affinity rules, if any, which send a client to its last endpoint."""
        seconds = self.port.affinity_seconds
        if not seconds:
            return []
        rules = []
        for endpoint in endpoints:
            chain = self.sep[endpoint.address]
            if name := self.client_sets[chain]:
                rules.append(rule(self._comment(endpoint), match_set(name), to=chain))
        for endpoint in endpoints:
            chain = self.sep[endpoint.address]
            is_known = f"-m recent --name {chain} --rcheck --seconds {seconds} --reap"
            rules.append(rule(self._comment(endpoint), is_known, to=chain))
        return rules

    def _comment(self, endpoint: Endpoint) -> str:
        return comment(f"{self.name} -> {endpoint.address}") if self.comments else ""

    def _endpoint_chain(self, endpoint: Endpoint) -> NamedRules:
        chain = self.sep[endpoint.address]
        note = comment(self.name) if self.comments else ""
        remember = f"-m recent --name {chain} --set" if self.port.affinity_seconds else ""
        # Masquerade hairpin traffic. Otherwise, a pod that is load-balanced to itself would reply
        # to itself directly, and the DNAT would never be reversed.
        rules = [rule(note, f"-s {endpoint.ip}", to=MARK_MASQ)]
        if endpoint.address in self.untranslated:
            rules.append(rule(note, self._destination_match(endpoint.ip), to=MARK_MASQ))
        if name := self.client_sets.get(chain):
            rules.append(rule(note, to=add_to_set(name, self.port.affinity_seconds)))
        dnat = rule(note, remember, self.protocol, to=f"DNAT --to-destination {endpoint.address}")
        return chain, (*rules, dnat)


def match_set(name: str) -> str:
    """Return the match for the clients in an IP set."""
    return f"-m set --match-set {name} src"


def add_to_set(name: str, seconds: int) -> str:
    """Return the target that adds a client to an IP set, or restarts its timeout there."""
    return f"SET --add-set {name} src --exist --timeout {seconds}"


def _random_share(one_in: int) -> str:
    """Match with a probability of ``1 / one_in``, written with ten decimals as in kube-proxy."""
    return f"-m statistic --mode random --probability {1 / one_in:.10f}"


def _round_robin_share(one_in: int) -> str:
    """Match exactly one in every ``one_in`` connections. ``--packet`` is set at each write."""
    return f"-m statistic --mode nth --every {one_in} --packet 0"
