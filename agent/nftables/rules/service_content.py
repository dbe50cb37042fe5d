"""Compile one Service into the elements, chains and sets that it needs in onenth's nftables table.

Most Services only need elements in the verdict maps and endpoint maps that ``chains`` describes.

A Service port gets dedicated chains instead, with a rule per endpoint, if it has any of these:

- Session affinity. Each endpoint then also has a set of client IPs, which time out.
- Many IPs. An endpoint map repeats the endpoints for every IP, so it would grow with the product of
  IPs and endpoints rather than with their sum.
- The source-hash algorithm (see ``source_hash``).
- Round robin combined with ``externalTrafficPolicy: Local``.
- An external address on a port that the kubelet or the agent has on the node's own IPs.

A Service with ``loadBalancerSourceRanges`` also gets a chain that drops all other sources.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from agent.addresses import bracketed, collapse_cidrs, contains
from agent.linux.nft.chain import MAX_COMMENT
from agent.nftables.rules import chains
from agent.nftables.rules.chains import EntryChain
from agent.nftables.rules.source_hash import hash_seeds
from agent.proxy.state.model import Algorithm, Endpoint, NodeConfig, ServicePort
from agent.proxy.state.rotation import first_endpoint
from agent.proxy.state.topology import Selection

#: Endpoints as ``IP . PORT`` strings, indexed by slot number.
Slots = tuple[str, ...]
#: A Service port's endpoints under the Cluster and the Local traffic policy, in that order.
PortSlots = tuple[Slots, Slots]
_NO_SLOTS: PortSlots = ((), ())
#: An object that several Services may need: an entry chain, the name of a map or set, or a set
#: element as ``(set name, element)``.
Shared = EntryChain | str | tuple[str, str]

#: Only ports with at most this many endpoints, and local endpoints under a Local policy, share
#: their entry chains. That limits the chains that use a common endpoint map to about 300.
MAX_SHARED_ENDPOINTS = 64
MAX_SHARED_LOCAL_ENDPOINTS = 2
#: A port with more IPs than this, counting the cluster IP, gets dedicated chains.
MAX_MAPPED_ADDRESSES = 4
#: How long a port stays in ``AFFINITY_OVERFLOWS`` after one of its sets has refused a client.
_OVERFLOW_SECONDS = 300


class ServiceContent(msgspec.Struct, gc=False):
    """One Service's contribution to the table.

    Attributes:
        elements: ``{map name: {key: value}}``, in nft syntax.
        shared: The objects it needs that other Services may need too.
        chains: The rules of dedicated chains, by chain name. Jump targets come before their users.
        clients: The timeout of each affinity set in seconds, by set name.
        sticky_ports: The name of each port that has affinity sets, by its ``port_number``.
        slots: The slot assignments, keyed by ``(port name, protocol, algorithm)``.
        no_local_internal: The number of ports whose internal traffic is dropped because the traffic
            policy is Local and only other nodes have endpoints.
        no_local_external: The same for external traffic.
    """

    elements: dict[str, dict[str, str]] = {}
    shared: set[Shared] = set()
    chains: dict[str, tuple[str, ...]] = {}
    clients: dict[str, int] = {}
    sticky_ports: dict[int, str] = {}
    slots: dict[tuple[str, str, Algorithm], PortSlots] = {}
    no_local_internal: int = 0
    no_local_external: int = 0

    @property
    def has_round_robin(self) -> bool:
        """Whether any of the Service's ports uses round robin."""
        return any(algorithm is Algorithm.ROUND_ROBIN for _, _, algorithm in self.slots)

    @property
    def size(self) -> int:
        """The number of elements and rules, not counting those in ``shared``."""
        return sum(map(len, self.elements.values())) + sum(map(len, self.chains.values()))


def assign_slots(before: Slots, endpoints: Iterable[Endpoint]) -> Slots:
    """Assign endpoints to consecutive slots, moving as few as possible relative to ``before``."""
    values = list(map(_slot, endpoints))
    if not before:
        return tuple(values)

    # Keep the surviving endpoints whose slot still exists, then fill the gaps with the rest.
    remaining = set(values)
    slots = [value if value in remaining else "" for value in before[: len(values)]]
    slots += [""] * (len(values) - len(slots))
    placed = set(slots)
    new = iter([value for value in values if value not in placed])
    return tuple(value or next(new) for value in slots)


def _slot(endpoint: Endpoint) -> str:
    return f"{endpoint.ip} . {endpoint.port}"


def _has_dedicated_chains(port: ServicePort) -> bool:
    """Return whether a port gets a rule per endpoint instead of elements in an endpoint map."""
    if port.algorithm is Algorithm.ROUND_ROBIN and port.external_local:
        # Rules that look up an endpoint map are slow to write, and this port would need up to four
        # such rules per entry chain: one each for traffic from pods, from the node and from
        # external clients, plus a fallback.
        return True
    if port.spares_node:
        return True
    has_many_ips = len(port.addresses) > MAX_MAPPED_ADDRESSES
    return port.algorithm is Algorithm.SOURCE_HASH or bool(port.affinity_seconds) or has_many_ips


def sharded_ports(ports: Iterable[tuple[ServicePort, Selection]]) -> list[str]:
    """Return the ``port_id`` of each port that gets its own entry chains and a sharded map."""
    return [
        chains.port_id(port)
        for port, selection in ports
        if not _has_dedicated_chains(port) and not _shares_entry_chains(port, selection)
    ]


def _shares_entry_chains(port: ServicePort, selection: Selection) -> bool:
    return (
        port.algorithm is Algorithm.RANDOM
        and len(selection.cluster) <= MAX_SHARED_ENDPOINTS
        and len(selection.local) <= MAX_SHARED_LOCAL_ENDPOINTS
    )


def _rotate_slots(slots: Slots, port: ServicePort, node: NodeConfig, write: int) -> Slots:
    if not slots:
        return slots
    first = first_endpoint(len(slots), node=node.name, port=port.name, write=write)
    return slots[first:] + slots[:first]


def _port_slots(
    port: ServicePort, selection: Selection, node: NodeConfig, *, before: PortSlots, write: int
) -> PortSlots:
    """Assign a port's endpoints to slots. For round robin, also vary which endpoint comes first."""
    cluster = assign_slots(before[0], selection.cluster)
    local = assign_slots(before[1], selection.local)
    if port.algorithm is not Algorithm.ROUND_ROBIN:
        return cluster, local

    # A round-robin rule has a counter that selects the next slot. Rewriting the rule resets the
    # counter, so frequent changes would favor the endpoint in the first slot. To avoid that, rotate
    # the slots on every rewrite. A port with dedicated chains is rewritten on any endpoint change;
    # a port that uses an endpoint map, only when the number of endpoints changes.
    if _has_dedicated_chains(port):
        keeps_counters = (cluster, local) == before
    else:
        keeps_counters = (len(cluster), len(local)) == (len(before[0]), len(before[1]))
    if keeps_counters:
        return cluster, local
    return _rotate_slots(cluster, port, node, write), _rotate_slots(local, port, node, write)


def compile_service(
    ports: Sequence[tuple[ServicePort, Selection]],
    node: NodeConfig,
    before: ServiceContent | None,
    *,
    shards: Mapping[str, int],
    write: int,
) -> ServiceContent:
    """Compile all ports of one Service.

    Args:
        ports: Each port, paired with the endpoints that this node uses for it.
        node: This node's configuration.
        before: The Service's previous content, so that endpoints can keep their slots. With None,
            slots are assigned from scratch.
        shards: Which endpoint map to use for each of the ``sharded_ports``.
        write: A seed for choosing the endpoint at which round robin starts. It should differ each
            time the Service's rules are rewritten.
    """
    content = ServiceContent()
    for port, selection in ports:
        name = port.port_name, port.protocol, port.algorithm
        old_slots = before.slots.get(name, _NO_SLOTS) if before else _NO_SLOTS
        slots = _port_slots(port, selection, node, before=old_slots, write=write)
        content.slots[name] = slots
        number = shards.get(chains.port_id(port))
        _PortCompiler(port, selection, node, content=content, slots=slots, shard=number).run()

    if restricted := [port for port, _ in ports if port.load_balancer_ips and port.source_ranges]:
        content.chains[_source_ranges_chain(restricted[0])] = (
            _source_ranges_rule(restricted, node),
        )
    return content


def _source_ranges_chain(port: ServicePort) -> str:
    """Name the chain after the Service. One per port would need too many slow anonymous sets."""
    return f"source-ranges-{port.service}"


def _source_ranges_rule(ports: Sequence[ServicePort], node: NodeConfig) -> str:
    """Return the rule that drops traffic unless it comes from ``loadBalancerSourceRanges``.

    If this node is within the ranges, the load balancer IPs are allowed as sources too. When such
    an IP is assigned to a local interface, the node's connections to it never leave the node and
    use that same IP as their source.
    """
    allowed = set(ports[0].source_ranges)  # the same for all of a Service's ports
    if node.ip and any(contains(cidr, node.ip) for cidr in allowed):
        allowed.update(ip for port in ports for ip in port.load_balancer_ips)

    ranges = collapse_cidrs(node.family, allowed)
    return f"{node.family.nft_name} saddr != {{ {', '.join(ranges)} }} drop"


class _PortCompiler:
    """Adds one Service port's elements and chains to a ``ServiceContent``."""

    def __init__(
        self,
        port: ServicePort,
        selection: Selection,
        node: NodeConfig,
        *,
        content: ServiceContent,
        slots: PortSlots,
        shard: int | None,
    ) -> None:
        self.port = port
        self.selection = selection
        self.node = node
        self.content = content
        self.cluster, self.local = slots
        usable = selection.usable
        self.serves_internal = usable and bool(self.local if port.internal_local else self.cluster)
        self.serves_external = usable and bool(self.local or not port.external_local)
        self.has_dedicated_chains = _has_dedicated_chains(port)
        self.shard = shard
        self.id = chains.port_id(port)

    def run(self) -> None:
        port = self.port
        content = self.content
        if self.has_dedicated_chains and self.selection.usable:
            self._add_dedicated_chains()

        if port.cluster_ip:
            content.shared.add((chains.CLUSTER_IPS, port.cluster_ip))
            if self.serves_internal:
                self._dispatch(port.cluster_ip, "cluster")
            else:
                self._reject_or_drop(port.cluster_ip)
        for address in (*port.external_ips, *port.load_balancer_ips):
            if address != port.cluster_ip and not port.is_closed:
                self._add_external(address)
        if port.node_port:
            self._add_external("")
        if port.is_restricted:
            verdict = "drop" if port.is_closed else f"goto {_source_ranges_chain(port)}"
            keys = map(self._key, port.load_balancer_ips)
            restricted = content.elements.setdefault(chains.RESTRICTED, {})
            restricted |= dict.fromkeys(keys, verdict)

        for endpoint in self.selection.reachable:
            if endpoint.local:
                content.shared.add((chains.HAIRPIN, f"{endpoint.ip} . {endpoint.ip}"))
        content.no_local_internal += self.selection.usable and not self.serves_internal
        content.no_local_external += self.selection.usable and not self.serves_external

    def _put(self, name: str, key: str, value: str) -> None:
        self.content.elements.setdefault(name, {})[key] = value

    # Destinations. In these methods, an empty ``address`` means the node port.

    def _key(self, address: str) -> str:
        """Return a destination's verdict map key, with the Service port's name as its comment."""
        port = self.port
        name = f"{port.service}:{port.port_name}".removesuffix(":")
        comment = f'comment "{name[:MAX_COMMENT]}"'
        if address:
            return f"{address} . {port.protocol} . {port.port} {comment}"
        return f"{port.protocol} . {port.node_port} {comment}"

    def _reject_or_drop(self, address: str) -> None:
        """Block traffic to a destination for which this node has no endpoint to use.

        Traffic is rejected if the port has no usable endpoints at all. It is dropped if they are
        all on other nodes and the traffic policy is Local.
        """
        name = chains.UNAVAILABLE_SERVICES if address else chains.UNAVAILABLE_NODE_PORTS
        verdict = "drop" if self.selection.usable else chains.REJECT
        self._put(name, self._key(address), verdict)

    def _add_external(self, address: str) -> None:
        if self.selection.usable:
            self._dispatch(address, "local" if self.port.external_local else "external")
        if not self.serves_external:
            self._reject_or_drop(address)

    def _dispatch(self, address: str, kind: str) -> None:
        """Send a destination to its entry chain, and fill the endpoint map if it uses one."""
        port = self.port
        node_port = not address
        verdicts = chains.SERVICES if address else chains.NODE_PORTS
        if self.has_dedicated_chains:
            self._put(verdicts, self._key(address), f"goto {self._own_entry(kind)}")
            return

        is_local_only = kind == "cluster" and port.internal_local
        endpoints = () if is_local_only else self.cluster
        here = self.local if is_local_only or kind == "local" else ()
        chain = EntryChain(
            kind=kind,
            protocol=port.protocol,
            node_port=node_port,
            endpoints=len(endpoints),
            local_endpoints=len(here),
            owner="" if self.shard is None else self.id,
            shard=self.shard,
            algorithm=port.algorithm,
        )
        self.content.shared.add(chain)
        if chain.owner:
            self.content.shared.add(chain.map_name)
        self._put(verdicts, self._key(address), f"goto {chain.name}")

        destination = f"{address} . {port.port}" if address else str(port.node_port)
        elements = self.content.elements.setdefault(chain.map_name, {})
        for number, endpoint in enumerate(endpoints):
            elements[f"{destination} . {number}"] = endpoint
        for number, endpoint in enumerate(here, chains.FIRST_LOCAL_SLOT):
            elements[f"{destination} . {number}"] = endpoint

    # Ports with dedicated chains

    def _add_dedicated_chains(self) -> None:
        """Add the chains that select a cluster-wide ("everywhere") or local ("here") endpoint."""
        for policy, slots in (("everywhere", self.cluster), ("here", self.local)):
            if slots:
                rules = (*self._add_affinity(slots), *self._load_balancing_rules(slots))
                self.content.chains[f"{policy}-{self.id}"] = rules

    def _add_affinity(self, slots: Slots) -> list[str]:
        """Add a chain and an affinity set per endpoint, if the port has session affinity.

        Returns the rules that send returning clients to their previous endpoint.
        """
        seconds = self.port.affinity_seconds
        if not seconds:
            return []

        # If a set is full, its update ends the rule, and the next one reports that. "mod 1" makes
        # numgen return just its offset.
        number = chains.port_number(self.port)
        key = f"numgen inc mod 1 offset {number}"
        report = f"update @{chains.AFFINITY_OVERFLOWS} {{ {key} timeout {_OVERFLOW_SECONDS}s }}"
        self.content.shared.add(chains.AFFINITY_OVERFLOWS)
        self.content.sticky_ports[number] = self.port.name

        ip = self.node.family.nft_name
        rules = []
        for slot in sorted(slots):
            name = self._endpoint_name(slot)
            remember = f"update @{name} {{ {ip} saddr timeout {seconds}s }}"
            self.content.clients[name] = seconds
            dnat = self._dnat(slot)
            self.content.chains[name] = (f"{remember} {dnat}", f"{report} {dnat}")
            rules.append(f"{ip} saddr @{name} counter goto {name}")
        return rules

    def _load_balancing_rules(self, slots: Slots) -> list[str]:
        """Return the load balancing rules, one per endpoint.

        As in iptables mode, rule i of n (counting from 0) matches 1/(n - i) of the connections that
        reach it, which gives every endpoint an equal share.
        """
        algorithm = self.port.algorithm
        seeds = hash_seeds(slots) if algorithm is Algorithm.SOURCE_HASH else {}
        # Round robin must follow the slot order, because the first slot holds the endpoint chosen
        # to go first. The other algorithms ignore the slot order, which depends on past changes, so
        # that the same endpoints always produce the same rules.
        *first, last = slots if algorithm is Algorithm.ROUND_ROBIN else seeds or sorted(slots)

        rules = []
        for index, slot in enumerate(first):
            count = len(slots) - index
            if seeds:
                number = f"jhash {self.node.family.nft_name} saddr mod {count} seed {seeds[slot]}"
            else:
                number = chains.number_expression(algorithm, count)
            rules.append(f"{number} 0 counter {self._endpoint_statement(slot)}")
        return [*rules, f"counter {self._endpoint_statement(last)}"]

    def _endpoint_statement(self, slot: str) -> str:
        """Return the statements that send a new client to an endpoint."""
        if self.port.affinity_seconds:
            return f"goto {self._endpoint_name(slot)}"
        return self._dnat(slot)

    def _dnat(self, slot: str) -> str:
        ip, port = slot.split(" . ")
        family = self.node.family.nft_name
        return f"meta l4proto {self.port.protocol} dnat {family} to {bracketed(ip)}:{port}"

    def _endpoint_name(self, slot: str) -> str:
        ip, port = slot.split(" . ")
        return f"endpoint-{self.id}/{ip.replace(':', '.')}/{port}"

    def _own_entry(self, kind: str) -> str:
        """Add an entry chain just for this port, and return its name.

        ``kind`` is ``cluster`` for a cluster IP. For other destinations, it is ``local`` with
        ``externalTrafficPolicy: Local`` and ``external`` otherwise.
        """
        everywhere = f"goto everywhere-{self.id}" if self.cluster else ""
        here = f"goto here-{self.id}" if self.local else ""
        if kind == "cluster":
            choose = here if self.port.internal_local else everywhere
            rules = (*chains.masquerade_internal(self.node), choose)
        else:
            rules = chains.external_rules(self.node, everywhere, here, local=kind == "local")
            if self.port.spares_node:  # the node port shares this chain, and has another number
                rules = (f"tcp dport {self.port.port} fib daddr type local accept", *rules)
        name = chains.with_algorithm(f"{kind}-{self.id}", self.port.algorithm)
        self.content.chains[name] = rules
        return name
