"""Reconstruct the Services and proxy settings from a node's iptables rules.

This lets ``onenth verify`` work without access to the cluster. The reconstructed Services are
compiled back into rules, and any actual rule that differs must be inconsistent with the rest.

Most values appear in several rules, which may disagree. In general, the majority wins. Protocols
and endpoint addresses are the exception: they are hashed into chain names, so we prefer the value
that reproduces the hash.

*Dispatch rules* are those in chains such as KUBE-SERVICES that match a packet to its Service port.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, TypeVar

import msgspec

from agent.cluster.objects import Key
from agent.diagnostics.iptables.rule_index import name_hash, port_algorithm
from agent.diagnostics.iptables.tables import comment_of, find_match, target_name
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.rules.service_chains import compile_port
from agent.modes.iptables.syntax.rule import (
    DROP,
    AddressType,
    ConntrackState,
    Destination,
    DestinationPort,
    InInterface,
    Mark,
    Masquerade,
    Nfacct,
    SetMark,
    Source,
)
from agent.state.addresses import canonical_addresses
from agent.state.model import DetectLocal, Endpoint, Family, NodeConfig, ServicePort
from agent.state.services import PROTOCOLS
from agent.state.topology import Selection

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.iptables.rule_index import IndexedRule, RuleIndex
    from agent.diagnostics.iptables.tables import Tables
    from agent.modes.iptables.rules.ruleset import ServiceChains
    from agent.modes.iptables.rules.service_chains import CompiledServicePort
    from agent.modes.iptables.syntax.rule import Rule

#: The API server's default for ``sessionAffinityConfig.clientIP.timeoutSeconds``.
_DEFAULT_AFFINITY_SECONDS = 10_800
_DEFAULT_MARK = 0x4000
_PLACEHOLDER_SOURCE_RANGE = {Family.V4: "0.0.0.0/32", Family.V6: "::/128"}
_ENDPOINT_JUMP = f"-j {chain_names.SEP}"
_DESTINATION = re.compile(r"--to-destination (\S+)")
_SECONDS = re.compile(r"--seconds (\d+)")
V = TypeVar("V")


def infer_desired_rules(index: RuleIndex, *, tcp_be_liberal: bool | None = None) -> RuleSet:
    """Return the rules that a proxy would write for the Services and settings found in ``index``.

    Args:
        index: The actual rules.
        tcp_be_liberal: The ``nf_conntrack_tcp_be_liberal`` sysctl. The rule that drops INVALID
            packets is only expected if this is False. If None, that rule is optional.
    """
    node = infer_node_config(index.tables, tcp_be_liberal=tcp_be_liberal)
    rules = RuleSet(node, "tree" if index.has_tree else "flat")
    services: dict[Key, ServiceChains] = {}
    for facts in _read_dispatch_rules(index).values():
        compiled = _PortReader(index.tables, facts).compile(node)
        services.setdefault(facts.key, {})[facts.key, facts.port_name, facts.protocol] = compiled
    for key, chains in services.items():
        rules.put(key, chains)
    return rules


# Proxy settings ------------------------------------------------------------------------------


def infer_node_config(tables: Tables, *, tcp_be_liberal: bool | None = None) -> NodeConfig:
    """Infer the settings that the proxy was using when it wrote these rules.

    The node's name and IP are left empty. See ``infer_desired_rules`` for ``tcp_be_liberal``.
    """

    def rules(table: str, chain: str) -> list[Rule]:
        return [entry.rule for entry in tables.entries(table, chain)]

    invalid = [
        rule
        for rule in rules("filter", chain_names.FORWARD)
        if rule.target == DROP and ConntrackState("INVALID") in rule.matches
    ]
    masquerading = [rule.target for rule in rules("nat", chain_names.POSTROUTING)]
    node_port_jumps = [
        rule
        for rule in rules("nat", chain_names.SERVICES)
        if target_name(rule.target) == chain_names.NODEPORTS
    ]

    marking, pods = _marking_rules(tables)
    detect, value = _detect_local(marking + pods)
    excluding_pods = [r for r in marking if find_match(r, Source) or find_match(r, InInterface)]

    # The jumps to KUBE-NODEPORTS show which IPs serve node ports. Either each IP has its own jump
    # ("-d 10.0.0.1"), or one jump matches all of the node's addresses ("--dst-type LOCAL"). If that
    # single jump has a -d match, it is there to exclude loopback ("! -d 127.0.0.0/8").
    every_address = not node_port_jumps or any(
        find_match(rule, AddressType) for rule in node_port_jumps
    )
    addresses = [match.cidr for rule in node_port_jumps if (match := find_match(rule, Destination))]
    if tables.family is not Family.V4:
        localhost = False
    elif every_address:
        localhost = bool(node_port_jumps) and not addresses
    else:
        localhost = any(address.startswith("127.") for address in addresses)

    return NodeConfig(
        tables.family,
        "",
        masquerade_bit=_infer_masquerade_mark(tables).bit_length() - 1,
        masquerade_all=len(excluding_pods) * 2 < len(marking),
        localhost_node_ports=localhost,
        drop_invalid=bool(invalid) if tcp_be_liberal is None else not tcp_be_liberal,
        random_fully=any(isinstance(t, Masquerade) and t.random_fully for t in masquerading),
        count_invalid=any(find_match(rule, Nfacct) for rule in invalid),
        count_localhost=any(find_match(r, Nfacct) for r in rules("nat", chain_names.NODEPORTS)),
        detect_local=detect,
        detect_value=value,
        node_port_ips=None if every_address else tuple(addresses),
    )


def _infer_masquerade_mark(tables: Tables) -> int:
    """Infer the masquerade mark: the single-bit mark that the proxy's rules use most often."""
    marks: list[int] = []
    for chain in (
        ("nat", chain_names.MARK_MASQ),
        ("nat", chain_names.POSTROUTING),
        ("filter", chain_names.FORWARD),
    ):
        for entry in tables.entries(*chain):
            target = entry.rule.target
            match = find_match(entry.rule, Mark)
            if isinstance(target, SetMark):
                marks.append(target.mark)
            elif match is not None:
                marks.append(match.mark)
    return _most_common(mark for mark in marks if mark.bit_count() == 1) or _DEFAULT_MARK


def _marking_rules(tables: Tables) -> tuple[list[Rule], list[Rule]]:
    """Return two lists of rules that reveal how the proxy recognizes traffic from pods.

    The first has the rules that mark cluster IP traffic for masquerading, which normally exclude
    pods. The second has the KUBE-EXT rules that let pods bypass ``externalTrafficPolicy: Local``.
    """
    marking: list[Rule] = []
    pods: list[Rule] = []
    for name, chain in tables.tables.get("nat", {}).items():
        first = chain.entries[0] if chain.entries else None
        if first is None:
            continue
        if name.startswith((chain_names.SVC, chain_names.SVL)):
            if first.text.endswith(chain_names.MARK_MASQ):
                marking.append(first.rule)
        elif name.startswith(chain_names.EXT) and comment_of(first.rule).startswith("pod traffic"):
            pods.append(first.rule)
        elif name == chain_names.SERVICES:  # before 1.22, kube-proxy marks packets here
            rules = (e.rule for e in chain.entries if e.text.endswith(chain_names.MARK_MASQ))
            marking += (rule for rule in rules if comment_of(rule).endswith("cluster IP"))
    return marking, pods


def _detect_local(marking: Iterable[Rule]) -> tuple[DetectLocal | None, str]:
    """Infer ``detectLocalMode`` and its CIDR, interface prefix or bridge name.

    Returns ``(None, "")`` if none of the rules matches on a source IP or an incoming interface.
    """
    match = _most_common(find_match(r, Source) or find_match(r, InInterface) for r in marking)
    if match is None:
        return None, ""
    if isinstance(match, Source):
        return DetectLocal.CIDR, match.cidr
    if match.name.endswith("+"):
        return DetectLocal.PREFIX, match.name[:-1]
    return DetectLocal.BRIDGE, match.name


# Services ------------------------------------------------------------------------------------


class _DispatchFacts(msgspec.Struct):
    """What the dispatch rules say about one Service port.

    The lists hold one value per rule, for a majority vote. The dicts serve as ordered sets.
    """

    name: str
    protocol: str = ""
    protocols: list[str] = []
    #: The hash suffixes of the chains that the rules jump to.
    hashes: set[str] = set()
    cluster_ips: list[tuple[str, int]] = []
    ports: list[int] = []
    node_ports: list[int] = []
    external_ips: dict[str, None] = {}
    load_balancer_ips: dict[str, None] = {}
    health_check_node_port: int = 0
    internal_local: bool = False
    external_local: bool = False
    has_endpoints: bool = True

    @property
    def key(self) -> Key:
        """The Service's namespace and name, taken from ``namespace/name:port``."""
        return Key(*self.name.partition(":")[0].split("/", 1))

    @property
    def port_name(self) -> str:
        """The port's name, or an empty string for an unnamed port."""
        return self.name.partition(":")[2]


def _read_dispatch_rules(index: RuleIndex) -> dict[str, _DispatchFacts]:
    """Collect the facts about each Service port, keyed by ``namespace/name:port``."""
    ports: dict[str, _DispatchFacts] = {}
    health: dict[str, int] = {}
    for rule in index.dispatch_rules:
        if not (rule.service and rule.protocol and rule.port):
            continue
        if rule.purpose == "health check node port":
            health.setdefault(rule.service, rule.port)
            continue

        facts = ports.setdefault(rule.service, _DispatchFacts(rule.service))
        facts.protocols.append(rule.protocol)
        facts.hashes.add(name_hash(rule.target))
        is_node_port = rule.root == chain_names.NODEPORTS or not rule.address
        numbers = facts.node_ports if is_node_port else facts.ports
        numbers.append(rule.port)

        if rule.purpose == "cluster IP":
            facts.cluster_ips.append((rule.address, rule.port))
            facts.internal_local |= rule.target.startswith(chain_names.SVL)
        elif rule.purpose.startswith("has no "):
            _read_no_endpoints_rule(facts, rule)
        elif not rule.address:  # a node port, or a rule that has lost its -d match
            continue
        elif rule.purpose == "external IP":
            facts.external_ips[rule.address] = None
        elif rule.purpose.startswith(("loadbalancer IP", "traffic not accepted")):
            facts.load_balancer_ips[rule.address] = None

    for service, facts in ports.items():
        facts.protocol = _infer_protocol(facts)
        facts.health_check_node_port = health.get(service, 0)
    return ports


def _infer_protocol(facts: _DispatchFacts) -> str:
    """Choose a Service port's protocol, even if its rules disagree.

    Port names are unique within a Service, so only one protocol can be right. Prefer the one that
    reproduces the hash in the chain names, and fall back to the most common.
    """
    majority = _most_common(facts.protocols) or ""
    for protocol in (majority, *PROTOCOLS.values()):
        if chain_names.service_hash(facts.name, protocol) in facts.hashes:
            return protocol
    return majority


def _read_no_endpoints_rule(facts: _DispatchFacts, rule: IndexedRule) -> None:
    """Update ``facts`` from a "has no endpoints" or "has no local endpoints" rule."""
    is_local = "local" in rule.purpose
    facts.has_endpoints &= is_local
    if rule.root == chain_names.SERVICES:
        facts.cluster_ips.append((rule.address, rule.port))
        facts.internal_local |= is_local
        return
    facts.external_local |= is_local
    # This rule looks the same for external IPs and load balancer IPs, so assume an external IP.
    if rule.address and rule.address not in facts.load_balancer_ips:
        facts.external_ips[rule.address] = None


class _PortReader:
    """Reconstructs one Service port from its chains.

    Per-endpoint rules make up most of a large cluster's rules, so for speed they are searched as
    strings instead of being parsed.
    """

    def __init__(self, tables: Tables, facts: _DispatchFacts) -> None:
        self._tables = tables
        self._facts = facts
        self._hash = chain_names.service_hash(facts.name, facts.protocol)
        #: Each KUBE-SEP chain's ``ip:port``, according to the comment on the rule that jumps to it.
        #: The value is "" if that rule has no comment.
        self._commented_addresses: dict[str, str] = {}
        self._affinity_seconds: list[int] = []
        self._cluster_ips = facts.cluster_ips.copy()
        self._cluster = self._read_balancing(chain_names.SVC)
        self._local = self._read_balancing(chain_names.SVL)

    def _rules(self, prefix: str) -> list[Rule]:
        return [entry.rule for entry in self._tables.entries("nat", prefix + self._hash)]

    def _read_balancing(self, prefix: str) -> list[str]:
        """Return the KUBE-SEP chains that the port's KUBE-SVC or KUBE-SVL chain balances across.

        As a side effect, any endpoint addresses, affinity timeouts and cluster IPs found in the
        chain's rules are saved on ``self``.
        """
        chains: dict[str, None] = {}
        for entry in self._tables.entries("nat", prefix + self._hash):
            matches, jump, name = entry.text.rpartition(_ENDPOINT_JUMP)
            if jump:
                chain = chain_names.SEP + name
                self._commented_addresses[chain] = matches.partition(" -> ")[2].partition('"')[0]
                if "-m recent " in matches:
                    self._affinity_seconds += map(int, _SECONDS.findall(matches))
                else:
                    chains[chain] = None
            else:
                address = find_match(entry.rule, Destination)
                port = find_match(entry.rule, DestinationPort)
                if address and port:
                    self._cluster_ips.append((address.cidr, port.port))
        return list(chains)

    def compile(self, node: NodeConfig) -> CompiledServicePort:
        """Return the chains and dispatch rules that the port should have."""
        facts = self._facts
        cluster_ip, port = _most_common(self._cluster_ips) or ("", 0)
        external = [comment_of(rule) for rule in self._rules(chain_names.EXT)]
        external_local = facts.external_local or any(
            "LOCAL traffic" in text or "pod traffic" in text for text in external
        )
        ranges, balancers, node_ip = self._read_firewall()

        chains = dict.fromkeys(self._cluster + self._local)
        texts = {
            chain: "\n".join([entry.text for entry in self._tables.entries("nat", chain)])
            for chain in chains
        }
        endpoints = self._endpoints(texts)
        affinity = _most_common(self._affinity_seconds) or 0
        if not affinity and any("-m recent " in text for text in texts.values()):
            affinity = _DEFAULT_AFFINITY_SECONDS

        service_port = ServicePort(
            service=facts.key,
            port_name=facts.port_name,
            protocol=facts.protocol,
            cluster_ip=cluster_ip,
            port=port or _most_common(facts.ports) or 0,
            node_port=_most_common(facts.node_ports) or 0,
            external_ips=tuple(facts.external_ips),
            load_balancer_ips=balancers,
            source_ranges=ranges,
            affinity_seconds=affinity,
            external_local=external_local,
            internal_local=facts.internal_local,
            health_check_node_port=facts.health_check_node_port,
            algorithm=port_algorithm(self._tables, self._hash),
        )

        # Finding no KUBE-SEP chains doesn't prove that the port has no usable endpoints. With a
        # Local traffic policy, endpoints on other nodes may get no chain.
        is_local_only = facts.has_endpoints and (facts.internal_local or external_local)
        selection = Selection(
            tuple([endpoints[chain] for chain in self._cluster if chain in endpoints]),
            tuple([endpoints[chain] for chain in self._local if chain in endpoints]),
            tuple(endpoints.values()),
            usable=bool(endpoints) or is_local_only,
        )

        has_comments = not endpoints or any("--comment " in text for text in texts.values())
        if node_ip:
            node = msgspec.structs.replace(node, ip=node_ip)
        return compile_port(service_port, selection, node, comments=has_comments)

    def _endpoints(self, texts: dict[str, str]) -> dict[str, Endpoint]:
        """Map KUBE-SEP chains to their endpoints, skipping any whose address can't be determined.

        ``texts`` maps each chain name to its rules, one per line.
        """
        endpoints: dict[str, Endpoint] = {}
        local_chains = set(self._local)
        for chain, text in texts.items():
            address, _, port = self._endpoint_address(chain, text).rpartition(":")
            if address and port.isdecimal():
                is_local = chain in local_chains
                endpoints[chain] = Endpoint(address.strip("[]"), int(port), local=is_local)
        return endpoints

    def _endpoint_address(self, chain: str, text: str) -> str:
        """Return the ``ip:port`` of a KUBE-SEP chain's endpoint, or an empty string if unknown.

        The address appears in the DNAT rule and in the comment on the jump to the chain. If they
        disagree, prefer the one that reproduces the hash in the chain's name.
        """
        addresses: list[str] = _DESTINATION.findall(canonical_addresses(text))
        commented = self._commented_addresses[chain]
        if commented and commented not in addresses:
            addresses.append(commented)
        if len(addresses) > 1:
            for address in addresses:
                digest = chain_names.service_hash(self._facts.name, self._facts.protocol, address)
                if chain.endswith(digest):
                    return address
        return next(iter(addresses), "")

    def _read_firewall(self) -> tuple[tuple[str, ...], tuple[str, ...], str]:
        """Infer ``(loadBalancerSourceRanges, load balancer IPs, node IP)`` from the KUBE-FW chain.

        The node IP is a stand-in, because the rules don't record the real one. The proxy allows
        traffic *from* the load balancer IPs only if the node's IP is within a source range. If the
        chain allows that traffic, we return an IP from the first range, so that recompiling the
        port produces the same rules. Otherwise, the node IP is empty.
        """
        firewall = self._rules(chain_names.FW)
        sources = [match.cidr for rule in firewall if (match := find_match(rule, Source))]
        known = self._facts.load_balancer_ips
        ranges = tuple(source for source in sources if source not in known)
        if firewall and not ranges:
            # The source range rules were deleted, and no other rule records the CIDRs. Use a
            # placeholder, so that a rule is reported as missing.
            ranges = (_PLACEHOLDER_SOURCE_RANGE[self._tables.family],)

        balancers = [source for source in sources if source in known]
        ip = ranges[0].partition("/")[0] if ranges and balancers else ""
        return ranges, tuple(dict.fromkeys([*balancers, *known])), ip


def _most_common(values: Iterable[V | None]) -> V | None:
    """Return the most frequent non-None value (the first in a tie), or None if there is none."""
    counts = Counter(value for value in values if value is not None)
    return counts.most_common(1)[0][0] if counts else None
