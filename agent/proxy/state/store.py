"""The in-memory store of Services and EndpointSlices, from which the rules are compiled.

The store keeps one record per Service and a counter, the *generation*. Every change that can affect
a rule increments the generation and saves the new value in the Service's record. Records are
ordered by it, so finding the changes since a given generation takes time proportional to the
number of changed Services, not to the size of the cluster.

Each reader, such as the sync of one IP family, remembers the last generation that it processed.

Several Services can claim the same IP, protocol and port, for example with ``externalIPs``.
``agent.proxy.state.address_claims`` decides which of them serves it.
"""

import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from agent.addresses import Family
from agent.proxy.cluster.objects import EndpointSlice, Key, Kind, Object, Service, key_of
from agent.proxy.state import limits
from agent.proxy.state.address_claims import (
    AddressClaims,
    Claims,
    Conflict,
    claims_of,
    conflict_problems,
)
from agent.proxy.state.algorithms import DEFAULT_ALGORITHMS, AlgorithmPolicy
from agent.proxy.state.ejection import NO_EJECTION, Ejection
from agent.proxy.state.endpoint_slices import Endpoints, SliceState, merge, normalize_slice
from agent.proxy.state.external_addresses import proxy_ips
from agent.proxy.state.model import Endpoint, NodeConfig, ServicePort
from agent.proxy.state.protected_ports import KUBERNETES_SERVICE, ProtectedPorts
from agent.proxy.state.service_cidrs import ServiceCidrs
from agent.proxy.state.services import ANY_ADDRESS, AddressPolicy, Problem, service_ports

FamilyPorts = dict[Family, tuple[ServicePort, ...]]
#: Maps each object to all of its current problems. An empty tuple means it is valid or deleted.
Problems = dict[Key, tuple[Problem, ...]]
#: Maps each Service that exceeds a size limit to the affected IP families and the reason.
Oversized = dict[Key, tuple[frozenset[Family], str]]


class ServiceRecord:
    """The state of one Service and its EndpointSlices.

    Slices can arrive before their Service or outlive it, in which case the record has no ports.
    """

    def __init__(self, key: Key, ejection: Ejection = NO_EJECTION, node_name: str = "") -> None:
        self.key = key
        #: This node's name, which decides the endpoints that it keeps if there are too many.
        self.node_name = node_name
        #: The Service object's UID, which Events need. Empty if it has none, as in a manifest.
        self.uid = ""
        #: The generation of the last change, or 0 if this record has never affected any rules.
        self.generation = 0
        #: The generation of the last change to each IP family's rules.
        self.family_generations: dict[Family, int] = {}
        #: The ports to program: ``declared``, minus the addresses lost in conflicts.
        self.ports: FamilyPorts = {}
        #: The ports as the Service object declares them, before address conflicts are resolved.
        self.declared: FamilyPorts = {}
        #: The addresses and ports that this Service claims, including any that it lost.
        self.claims: Claims = {}
        #: Problems in the Service object itself, excluding conflicts with other Services.
        self.problems: tuple[Problem, ...] = ()
        #: The Service's EndpointSlices, keyed by name.
        self.slices: dict[str, SliceState] = {}
        #: The number of endpoints times ports, summed over the slices of each IP family.
        self.sizes: dict[Family, int] = {}
        #: The currently ejected nodes and IPs, which are the same for every record in a store.
        self.ejection = ejection

    def service_ports(self, family: Family) -> tuple[ServicePort, ...]:
        """Return the ports to serve in an IP family, or an empty tuple if there are none."""
        return tuple(port for port in self.ports.get(family, ()) if not port.is_closed)

    def endpoints(self, family: Family) -> Endpoints:
        """Map each ``(port name, protocol)`` to its endpoints, marking ejected ones not ready."""
        endpoints = self.listed_endpoints(family)
        if self.ejection:
            for port in self.service_ports(family):
                port_id = port.port_name, port.protocol
                if port_id in endpoints:
                    endpoints[port_id] = self.ejection.apply(port, endpoints[port_id])
        return endpoints

    def ports_with_endpoints(self, family: Family) -> list[tuple[ServicePort, Sequence[Endpoint]]]:
        """Pair each port, even a closed one, with its endpoints, marking ejected ones not ready."""
        endpoints, ports = self.endpoints(family), self.ports.get(family, ())
        return [(port, endpoints.get((port.port_name, port.protocol), ())) for port in ports]

    def listed_endpoints(self, family: Family) -> Endpoints:
        """Like ``endpoints``, but keep the conditions from the slices, ignoring ejection."""
        ports = {(port.port_name, port.protocol) for port in self.service_ports(family)}
        if not ports:
            return {}
        slices = (self.slices[name] for name in sorted(self.slices))
        return merge(slices, family, ports, limit=self._endpoint_limit, node_name=self.node_name)

    def endpoint_limit_problem(self, family: Family) -> tuple[str, ...]:
        """Return one message if the Service exceeds the endpoint limit, or else an empty tuple."""
        if not self.service_ports(family):
            return ()
        limit = self._endpoint_limit
        if self.sizes.get(family, 0) <= limit:
            return ()
        what = "endpoints times ports" + (" with session affinity" if self._is_sticky else "")
        return (f"the Service exceeds the limit of {limit} {what}; each node uses some",)

    @property
    def _endpoint_limit(self) -> int:
        limit = limits.MAX_STICKY_ENDPOINTS if self._is_sticky else limits.MAX_SERVICE_ENDPOINTS
        return limit // len(self.declared)

    @property
    def _is_sticky(self) -> bool:
        return any(ports[0].affinity_seconds for ports in self.declared.values() if ports)


class _ParsedService(NamedTuple):
    """What the store needs from a Service object. ``claims_of`` describes the last two fields."""

    ports: FamilyPorts
    problems: tuple[Problem, ...] = ()
    created: str = ""
    reserved_ips: Collection[str] = ()


class StoreChange(msgspec.Struct, frozen=True):
    """The effect of an update to the store.

    Attributes:
        families: The IP families whose rules may need a sync.
        problems: The current problems of the updated object, and of any Service that may have won
            or lost an address as a result.
    """

    families: frozenset[Family] = frozenset()
    problems: Problems = {}

    def all_problems(self) -> list[Problem]:
        """Flatten ``problems`` into a single list."""
        return [*itertools.chain(*self.problems.values())]


class Store:
    """The cluster's Services and EndpointSlices, as seen by one node. Not thread-safe."""

    def __init__(
        self,
        node_name: str,
        policy: AddressPolicy = ANY_ADDRESS,
        algorithms: AlgorithmPolicy = DEFAULT_ALGORITHMS,
    ) -> None:
        self.node_name = node_name
        self.generation = 0
        #: The cluster IP ranges. Changing them doesn't advance the generation.
        self.service_cidrs = ServiceCidrs()
        #: Having too many endpoints is reported only here. It isn't a ``Problem`` of one object,
        #: because a change to the Service or to any of its slices can cause or fix it.
        self.oversized: Oversized = {}
        self._ejection = NO_EJECTION
        self._policy = policy
        self._algorithms = algorithms
        self._claims = AddressClaims()
        self._protected = ProtectedPorts(policy)
        #: The Services with node ports or external addresses, before ``_protected`` adjusted them.
        self._parsed: dict[Key, _ParsedService] = {}
        #: The Services that ``_protected`` may adjust.
        self._guarded: set[Key] = set()
        #: Services whose problems a slice has changed. A slice's result only has room for its own.
        self._unreported: set[Key] = set()
        self._records: OrderedDict[Key, ServiceRecord] = OrderedDict()
        #: Maps each slice to its Service, which changes if the slice's service-name label does.
        self._slice_owners: dict[Key, Key] = {}
        #: Services whose records may now be empty, and which ``forget`` therefore has to check.
        self._maybe_empty: set[Key] = set()
        #: The number of Services that have ports in each family.
        self._service_counts: Counter[Family] = Counter()

    def __iter__(self) -> Iterator[ServiceRecord]:
        """Iterate over all records, most recently changed first."""
        return reversed(self._records.values())

    def __len__(self) -> int:
        return len(self._records)

    def get(self, key: Key) -> ServiceRecord | None:
        """Return a Service's record, or None. A deleted Service may still have a record."""
        return self._records.get(key)

    def has_slice(self, key: Key) -> bool:
        """Return whether the store has an EndpointSlice, even if its Service doesn't exist."""
        return key in self._slice_owners

    def has_services(self, family: Family) -> bool:
        """Return whether any Service has ports in a family."""
        return self._service_counts[family] > 0

    def keys(self, kind: Kind) -> list[Key]:
        """Return the keys of all slices or of all Services with ports, depending on ``kind``."""
        if kind is Kind.SLICE:
            return list(self._slice_owners)
        return [key for key, record in self._records.items() if record.declared]

    def delete(self, kind: Kind, key: Key) -> StoreChange:
        """Delete a slice or a Service, depending on ``kind``."""
        return self.delete_slice(key) if kind is Kind.SLICE else self.delete_service(key)

    def replace[T: Object](
        self, kind: Kind, objects: Collection[T], put: Callable[[T], StoreChange]
    ) -> list[StoreChange]:
        """Store each of ``objects`` with ``put``, and delete all other objects of their kind.

        Returns one change for each object that was stored or deleted.
        """
        changes = [put(obj) for obj in objects]
        listed = {key_of(obj) for obj in objects}
        return changes + [self.delete(kind, key) for key in self.keys(kind) if key not in listed]

    def changed_since(self, generation: int) -> tuple[ServiceRecord, ...]:
        """Return the records that changed after a generation, newest first. They aren't copies.

        Pass 0 to get every record that has ever affected the rules and is still in the store.
        """
        return tuple(itertools.takewhile(lambda record: record.generation > generation, self))

    def forget(self, synced: Mapping[Family, int]) -> None:
        """Discard the records that have no ports or slices, once their deletion has been synced.

        ``synced`` maps each IP family in use to the last generation that its readers processed. A
        record waits only for the families that it had rules in, as the others may never sync.
        """
        for key in list(self._maybe_empty):
            record = self._records[key]
            if any(record.family_generations.get(family, 0) > synced[family] for family in synced):
                continue
            self._maybe_empty.remove(key)
            if not record.slices and not record.declared:
                del self._records[key]

    # Services --------------------------------------------------------------------------

    def put_service(self, service: Service) -> StoreChange:
        """Add or update a Service. Invalid fields are reported in the result, not raised."""
        key = key_of(service)
        ports, problems = service_ports(service, self._policy, self._algorithms)
        created = service.metadata.creation_timestamp or ""
        reserved = proxy_ips(service, self._policy.load_balancer)
        parsed = _ParsedService(ports, problems, created, reserved)
        self._get_or_create_record(key).uid = service.metadata.uid or ""
        self._parsed.pop(key, None)
        if any(
            port.externally_accessible or port.health_check_node_port
            for port in itertools.chain(*ports.values())
        ):
            self._parsed[key] = parsed
        if self._protected.may_affect(itertools.chain(*ports.values())):
            self._guarded.add(key)
            return self._declare(key, self._guard(key))
        self._guarded.discard(key)
        return self._declare(key, parsed)

    def delete_service(self, key: Key) -> StoreChange:
        """Delete a Service if it exists, releasing its addresses but keeping its slices."""
        self._parsed.pop(key, None)
        self._guarded.discard(key)
        if key not in self._records:
            return StoreChange(problems={key: ()})
        return self._declare(key, _ParsedService({}))

    def replace_services(self, services: Collection[Service]) -> StoreChange:
        """Add or update the given Services, and delete all others."""
        return join(self.replace(Kind.SERVICE, services, self.put_service))

    def set_node_ips(self, family: Family, ips: Collection[str]) -> StoreChange:
        """Set the IPs that node ports are served on, which affects address conflicts."""
        return self._resolve_addresses(self._claims.set_node_ips(family, ips))

    def set_host_ips(self, ips: Collection[str]) -> StoreChange:
        """Set all of this node's IPs, in both IP families.

        They decide which ports are protected. The result also has the problems of the Services
        whose addresses an EndpointSlice has changed since the last call.
        """
        unreported = [key for key in self._unreported if key in self._records]
        self._unreported.clear()
        changes = [self._resolve_addresses(unreported)]
        if self._protected.host_ips != frozenset(ips):
            self._protected.host_ips = frozenset(ips)
            changes.append(self._guard_again(self._guarded))
        return join(changes)

    def set_kubelet_port(self, number: int) -> StoreChange:
        """Protect the kubelet's current port on this node's IPs, like those in the policy."""
        if not self._protected.set_kubelet_port(number):
            return StoreChange()
        return self._guard_again(self._extend_guarded())

    def _extend_guarded(self) -> set[Key]:
        """Add the Services that a newly protected port concerns to ``_guarded``, and return it."""
        for key, parsed in self._parsed.items():
            if self._protected.may_affect(itertools.chain(*parsed.ports.values())):
                self._guarded.add(key)
        return self._guarded

    def _guard(self, key: Key) -> _ParsedService:
        """Return a Service in ``_guarded`` without the addresses that it may not have."""
        parsed = self._parsed[key]
        slices = self._records[key].slices.values()
        ports, problems = self._protected.apply(key, parsed.ports, slices)
        return parsed._replace(ports=ports, problems=parsed.problems + problems)

    def _guard_again(self, services: Iterable[Key]) -> StoreChange:
        """Update those of these Services for which ``_guard`` has a different result by now."""
        changes = []
        for key in sorted(services):
            record, parsed = self._records[key], self._guard(key)
            if (parsed.ports, parsed.problems) != (record.declared, record.problems):
                changes.append(self._declare(key, parsed))
        return join(changes)

    def _declare(self, key: Key, parsed: _ParsedService) -> StoreChange:
        """Store a Service's declared ports, and resolve conflicts on its old and new addresses."""
        ports = parsed.ports
        claims = claims_of(itertools.chain(*ports.values()), parsed.created, parsed.reserved_ips)
        record = self._get_or_create_record(key)
        affected = set[Key]()
        if (ports, claims) != (record.declared, record.claims):
            affected = self._claims.update(record.claims, claims)
            self._service_counts.subtract(record.declared.keys())
            self._service_counts.update(ports.keys())
            record.declared = ports
            record.claims = claims
        record.problems = parsed.problems
        if not ports:
            self._maybe_empty.add(key)
        return self._resolve_addresses({key, *affected})

    def _resolve_addresses(self, services: Iterable[Key]) -> StoreChange:
        """Recompute which of its claimed addresses each Service wins, and collect its problems."""
        families = set[Family]()
        problems = Problems()
        for key in services:
            record = self._records[key]
            before = record.ports
            record.ports = {}
            conflicts: list[Conflict] = []
            for family, declared in record.declared.items():
                record.ports[family], lost = self._claims.served(declared)
                conflicts += lost

            changed = {f for f in Family if before.get(f, ()) != record.ports.get(f, ())}
            self._mark_changed(record, changed)
            families |= changed

            problems[key] = (*record.problems, *conflict_problems(key, conflicts))
            self._check_size(record)
        return StoreChange(frozenset(families), problems)

    # Slices ----------------------------------------------------------------------------

    def put_slice(self, endpoint_slice: EndpointSlice) -> StoreChange:
        """Add or update an EndpointSlice, moving it if it now belongs to a different Service."""
        key = key_of(endpoint_slice)
        state, problems = normalize_slice(endpoint_slice, self.node_name)
        before = self._slice_owners.get(key)
        families = frozenset[Family]()
        if before is not None and (state is None or state.service != before):
            families |= self.delete_slice(key).families
        if state is not None:
            self._slice_owners.setdefault(key, state.service)
            families |= self._set_slice(state.service, key.name, state)
        return StoreChange(families, {key: problems})

    def delete_slice(self, key: Key) -> StoreChange:
        """Delete a slice if it exists."""
        service = self._slice_owners.pop(key, None)
        families = self._set_slice(service, key.name, None) if service else frozenset[Family]()
        return StoreChange(families, {key: ()})

    def replace_slices(self, slices: Collection[EndpointSlice]) -> StoreChange:
        """Add or update the given EndpointSlices, and delete all others."""
        return join(self.replace(Kind.SLICE, slices, self.put_slice))

    def _set_slice(self, service: Key, name: str, state: SliceState | None) -> frozenset[Family]:
        """Store a slice, or delete it if ``state`` is None. Return the IP families to sync."""
        record = self._get_or_create_record(service)
        before = record.slices.get(name)
        if before == state:
            return frozenset()
        if state is None:
            del record.slices[name]
            self._maybe_empty.add(service)
        else:
            record.slices[name] = state

        # Subtract the old slice's size and add the new one's.
        for sign, part in ((-1, before), (1, state)):
            if part is not None:
                record.sizes[part.family] = record.sizes.get(part.family, 0) + sign * part.size
        self._check_size(record)
        families = {
            part.family for part in (before, state) if part and record.ports.get(part.family)
        }
        self._mark_changed(record, families)
        return frozenset(families) | self._guard_after_slice(service, state)

    def _guard_after_slice(self, service: Key, state: SliceState | None) -> frozenset[Family]:
        """Recheck who may have the API server's address, which depends on their endpoints."""
        services: Iterable[Key] = [service] if service in self._guarded else []
        if service == KUBERNETES_SERVICE and state:
            has_new_port = self._protected.add_api_endpoints(state)
            services = self._extend_guarded() if has_new_port else self._guarded
        if not services:
            return frozenset()
        change = self._guard_again(services)
        self._unreported.update(change.problems)
        return change.families

    # Ejection --------------------------------------------------------------------------

    def eject(self, ejection: Ejection) -> set[Family]:
        """Set the ejected nodes and IPs for all Services, and return the IP families to sync."""
        before, self._ejection = self._ejection, ejection
        difference = Ejection(before.nodes ^ ejection.nodes, before.ips ^ ejection.ips)
        changed = set[Family]()
        for record in list(self._records.values()) if difference else ():
            record.ejection = ejection
            families = {
                state.family
                for state in record.slices.values()
                if any(map(difference.covers, state.endpoints)) and record.ports.get(state.family)
            }
            self._mark_changed(record, families)
            changed |= families
        return changed

    # Records ---------------------------------------------------------------------------

    def _get_or_create_record(self, key: Key) -> ServiceRecord:
        """Get or create a Service's record. A new one has generation 0, so it sorts first."""
        if key not in self._records:
            self._records[key] = ServiceRecord(key, self._ejection, self.node_name)
            self._records.move_to_end(key, last=False)
        return self._records[key]

    def _check_size(self, record: ServiceRecord) -> None:
        """Record in ``oversized`` whether a Service exceeds a limit, and why."""
        shared = [problem.text for problem in record.problems if problem.exceeds_limit]
        reasons = {
            family: texts[0]
            for family in record.ports
            if (texts := shared or record.endpoint_limit_problem(family))
        }
        if reasons:
            self.oversized[record.key] = frozenset(reasons), next(iter(reasons.values()))
        else:
            self.oversized.pop(record.key, None)

    def _mark_changed(self, record: ServiceRecord, families: Collection[Family]) -> None:
        """Mark a record as the most recently changed, unless ``families`` is empty."""
        if families:
            self.generation += 1
            record.generation = self.generation
            record.family_generations |= dict.fromkeys(families, self.generation)
            self._records.move_to_end(record.key)


class DesiredState(NamedTuple):
    """Everything that the rules of one IP family are compiled from."""

    node: NodeConfig
    store: Store


def join(changes: Iterable[StoreChange]) -> StoreChange:
    """Merge consecutive changes into one, keeping only the latest problems of each object."""
    families = set[Family]()
    problems = Problems()
    for change in changes:
        families |= change.families
        problems |= change.problems
    return StoreChange(frozenset(families), problems)
