"""The part of onenth's table for one Service: elements of sets and maps, and chains.

Most Services need only elements. These lead to shared chains (``chains``).
A Service port with session affinity has chains of its own. Each of its endpoints has a set of the
clients that it serves, which expire by themselves. A load balancer with source ranges has a chain
that drops all other sources.

The maps list the endpoints again for each address. So a Service port with many addresses also has
chains of its own, and needs the sum of addresses and endpoints instead of their product.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING

import msgspec

from agent.modes.nftables.rules import chains
from agent.modes.nftables.rules.chains import EntryChain
from agent.state import maglev
from agent.state.addresses import contains
from agent.state.limits import needs_own_chains
from agent.state.model import Algorithm
from agent.state.rotation import first_endpoint

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from agent.state.model import Endpoint, NodeConfig, ServicePort
    from agent.state.topology import Selection

#: The endpoints of one list by their numbers, as ``ADDRESS . PORT``.
Slots = tuple[str, ...]
#: A Service port's endpoints for policy Cluster and for policy Local.
PortSlots = tuple[Slots, Slots]
_NO_SLOTS: PortSlots = ((), ())
#: Length of a comment that nft accepts.
_MAX_COMMENT = 127
#: A chain that elements lead to, or the name of a set and an element of it.
Shared = EntryChain | tuple[str, str]


class ServiceContent(msgspec.Struct, gc=False):
    """Everything that one Service needs.

    Attributes:
        elements: by set or map, each key with its value; in a set the value is empty.
        shared: what other Services may need, too.
        chains: rules of its own chains, by name; a chain comes behind those that it jumps to.
        clients: seconds for which its own sets remember a client, by name.
        slots: numbers of its endpoints, by port name, protocol and algorithm.
        no_local_internal: ports whose internal traffic is dropped for want of a local endpoint.
        no_local_external: ports whose external traffic is dropped for the same reason.
    """

    elements: dict[str, dict[str, str]] = {}
    shared: set[Shared] = set()
    chains: dict[str, tuple[str, ...]] = {}
    clients: dict[str, int] = {}
    slots: dict[tuple[str, str, Algorithm], PortSlots] = {}
    no_local_internal: int = 0
    no_local_external: int = 0

    @property
    def has_round_robin(self) -> bool:
        """Whether its ports have this algorithm."""
        return any(algorithm is Algorithm.ROUND_ROBIN for _, _, algorithm in self.slots)

    @property
    def size(self) -> int:
        """Number of its elements and rules."""
        return sum(map(len, self.elements.values())) + sum(map(len, self.chains.values()))


def assign_slots(before: Slots, endpoints: Iterable[Endpoint]) -> Slots:
    """Number endpoints so that as few as possible get another number than before."""
    values = list(map(_slot, endpoints))
    if not before:
        return tuple(values)
    remaining = set(values)
    slots = [value if value in remaining else "" for value in before[: len(values)]]
    slots += [""] * (len(values) - len(slots))
    placed = set(slots)
    new = iter([value for value in values if value not in placed])
    return tuple(value or next(new) for value in slots)


def _slot(endpoint: Endpoint) -> str:
    return f"{endpoint.ip} . {endpoint.port}"


def _hashed_slots(endpoints: Sequence[Endpoint]) -> Slots:
    """Return Maglev's table. A single endpoint needs none."""
    table = maglev.lookup_table(endpoints) if len(endpoints) > 1 else endpoints
    values = {endpoint.address: _slot(endpoint) for endpoint in endpoints}
    return tuple(values[endpoint.address] for endpoint in table)


def _rotated(slots: Slots, port: ServicePort, node: NodeConfig, write: int) -> Slots:
    if not slots:
        return slots
    first = first_endpoint(len(slots), node=node.name, port=port.name, write=write)
    return slots[first:] + slots[:first]


def _port_slots(
    port: ServicePort, selection: Selection, node: NodeConfig, *, before: PortSlots, write: int
) -> PortSlots:
    """Number the endpoints of a port as its algorithm requires."""
    if port.algorithm is Algorithm.SOURCE_HASH:
        return _hashed_slots(selection.cluster), _hashed_slots(selection.local)
    cluster = assign_slots(before[0], selection.cluster)
    local = assign_slots(before[1], selection.local)
    if port.algorithm is Algorithm.RANDOM:
        return cluster, local
    if needs_own_chains(port):
        keeps_counters = (cluster, local) == before
    else:
        keeps_counters = (len(cluster), len(local)) == (len(before[0]), len(before[1]))
    if keeps_counters:
        return cluster, local
    return _rotated(cluster, port, node, write), _rotated(local, port, node, write)


def compile_service(
    ports: Sequence[tuple[ServicePort, Selection]],
    node: NodeConfig,
    before: ServiceContent | None,
    write: int = 0,
) -> ServiceContent:
    """Compile all ports of one Service.

    Args:
        ports: each with its endpoints, as chosen for this node.
        node: this node.
        before: what the Service had, so that endpoints keep their numbers.
        write: a number that differs for each change. It decides where a round robin begins.
    """
    content = ServiceContent()
    for port, selection in ports:
        name = port.port_name, port.protocol, port.algorithm
        old_slots = before.slots.get(name, _NO_SLOTS) if before else _NO_SLOTS
        slots = _port_slots(port, selection, node, before=old_slots, write=write)
        content.slots[name] = slots
        _PortCompiler(port=port, selection=selection, node=node, content=content, slots=slots).run()
    return content


class _PortCompiler:
    """Adds one Service port to the content of its Service."""

    def __init__(
        self,
        port: ServicePort,
        selection: Selection,
        node: NodeConfig,
        content: ServiceContent,
        slots: PortSlots,
    ) -> None:
        self.port = port
        self.selection = selection
        self.node = node
        self.content = content
        self.cluster, self.local = slots
        usable = selection.usable
        self.internal = usable and bool(self.local if port.internal_local else self.cluster)
        self.external = usable and bool(self.local or not port.external_local)
        self.has_own_chains = needs_own_chains(port)
        #: Begins the names of everything that belongs to this port; no other port has the same.
        service = port.service
        self.id = f"{service.namespace}/{service.name}/{port.protocol}/{port.port_name}"

    def run(self) -> None:
        port = self.port
        content = self.content
        if self.has_own_chains and self.selection.usable:
            self._add_own_chains()
        if port.cluster_ip:
            content.shared.add((chains.CLUSTER_IPS, port.cluster_ip))
            if self.internal:
                self._lead(port.cluster_ip, "cluster")
            else:
                self._refuse(port.cluster_ip)
        for address in (*port.external_ips, *port.load_balancer_ips):
            if address != port.cluster_ip:
                self._add_external(address)
        if port.node_port:
            self._add_external("")
        if port.load_balancer_ips and port.source_ranges:
            self._restrict()
        for endpoint in self.selection.reachable:
            if endpoint.local:
                content.shared.add((chains.HAIRPIN, f"{endpoint.ip} . {endpoint.ip}"))
        content.no_local_internal += self.selection.usable and not self.internal
        content.no_local_external += self.selection.usable and not self.external

    def _put(self, name: str, key: str, value: str) -> None:
        self.content.elements.setdefault(name, {})[key] = value

    # Destinations: an address of the Service, or an empty one for its node port ------------

    def _key(self, address: str) -> str:
        """Return the element's key, with the name of the Service port as a comment."""
        port = self.port
        name = f"{port.service}:{port.port_name}".removesuffix(":")
        comment = f'comment "{name[:_MAX_COMMENT]}"'
        if address:
            return f"{address} . {port.protocol} . {port.port} {comment}"
        return f"{port.protocol} . {port.node_port} {comment}"

    def _refuse(self, address: str) -> None:
        """Reject if no node has an endpoint, drop if only this one has none."""
        name = chains.UNAVAILABLE_SERVICES if address else chains.UNAVAILABLE_NODE_PORTS
        verdict = "drop" if self.selection.usable else chains.REJECT
        self._put(name, self._key(address), verdict)

    def _add_external(self, address: str) -> None:
        if self.selection.usable:
            self._lead(address, "local" if self.port.external_local else "external")
        if not self.external:
            self._refuse(address)

    def _lead(self, address: str, kind: str) -> None:
        """Lead a destination to its entry chain, and list its endpoints."""
        port = self.port
        node_port = not address
        verdicts = chains.SERVICES if address else chains.NODE_PORTS
        if self.has_own_chains:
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
            algorithm=port.algorithm,
            owner=self.id if port.algorithm is Algorithm.ROUND_ROBIN else "",
        )
        self.content.shared.add(chain)
        self._put(verdicts, self._key(address), f"goto {chain.name}")
        name = chains.endpoint_map(port.protocol, node_port=node_port)
        destination = f"{address} . {port.port}" if address else str(port.node_port)
        elements = self.content.elements.setdefault(name, {})
        for number, endpoint in enumerate(endpoints):
            elements[f"{destination} . {number}"] = endpoint
        for number, endpoint in enumerate(here, chains.FIRST_LOCAL):
            elements[f"{destination} . {number}"] = endpoint

    def _restrict(self) -> None:
        """Drop all sources of the load balancer's traffic but the allowed ones.

        A node in these ranges must reach the address also if its own interface has it. Such a
        packet never leaves the node, and its source is the load balancer's address.
        """
        allowed = list(self.port.source_ranges)
        if self.node.ip and any(contains(cidr, self.node.ip) for cidr in allowed):
            allowed += self.port.load_balancer_ips
        ranges = ipaddress.collapse_addresses(map(ipaddress.ip_network, allowed))  # type: ignore[type-var]
        sources = ", ".join(map(str, ranges))
        chain = f"source-ranges-{self.id}"
        rule = f"{self.node.family.nft_name} saddr != {{ {sources} }} drop"
        self.content.chains[chain] = (rule,)
        for address in self.port.load_balancer_ips:
            self._put(chains.RESTRICTED, self._key(address), f"goto {chain}")

    # Chains of one Service port ---------------------------------------------------------

    def _add_own_chains(self) -> None:
        """Add a chain for each endpoint, and one for each policy that chooses an endpoint."""
        ip = self.node.family.nft_name
        protocol = self.port.protocol
        content = self.content
        seconds = self.port.affinity_seconds
        for endpoint in self.selection.reachable:
            name = self._endpoint_name(_slot(endpoint))
            content.chains[name] = (f"meta l4proto {protocol} dnat {ip} to {endpoint.address}",)
            if seconds:
                content.clients[name] = seconds
                remember = f"update @{name} {{ {ip} saddr timeout {seconds}s }}"
                content.chains[name] = (remember, *content.chains[name])
        for policy, slots in (("everywhere", self.cluster), ("here", self.local)):
            if slots:
                names = sorted(map(self._endpoint_name, set(slots)))
                content.chains[f"{policy}-{self.id}"] = (
                    *(f"{ip} saddr @{name} counter goto {name}" for name in names if seconds),
                    *self._selecting_rules(slots),
                )

    def _selecting_rules(self, slots: Slots) -> list[str]:
        """Return a rule for each endpoint. The last one always matches."""
        algorithm = self.port.algorithm
        family = self.node.family
        numbers: dict[str, list[int]] = {}
        for position, slot in enumerate(slots):
            numbers.setdefault(self._endpoint_name(slot), []).append(position)
        # The order of slots depends on earlier changes. Only round robin needs it.
        names = list(numbers) if algorithm is Algorithm.ROUND_ROBIN else sorted(numbers)
        rules = []
        for index, name in enumerate(names[:-1]):
            if algorithm is Algorithm.SOURCE_HASH:
                number = chains.number_expression(algorithm, family, len(slots))
                condition = f"{number} {{ {', '.join(map(str, numbers[name]))} }}"
            else:
                # As in iptables mode, rule i of n matches one in n-i connections.
                condition = f"{chains.number_expression(algorithm, family, len(names) - index)} 0"
            rules.append(f"{condition} counter goto {name}")
        return [*rules, f"counter goto {names[-1]}"]

    def _endpoint_name(self, slot: str) -> str:
        ip, port = slot.split(" . ")
        return f"endpoint-{self.id}/{ip.replace(':', '.')}/{port}"

    def _own_entry(self, kind: str) -> str:
        """Add the Service port's entry chain of a kind, and return its name."""
        everywhere = f"goto everywhere-{self.id}" if self.cluster else ""
        here = f"goto here-{self.id}" if self.local else ""
        if kind == "cluster":
            choose = here if self.port.internal_local else everywhere
            rules = (*chains.masquerade_internal(self.node), choose)
        else:
            rules = chains.external_rules(self.node, everywhere, here, local=kind == "local")
        name = f"{kind}-{self.id}"
        self.content.chains[name] = rules
        return name
