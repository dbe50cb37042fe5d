"""Compute the desired set and map elements of the ``onenth-failover`` nftables table.

An element is a ``(set name, fields)`` pair. Most are keyed by a Service address, which is either
``(IP, port)`` or ``(node port,)``. Listing an address in a set turns on retries, ejection and
skipping, or the counting of connections that get no endpoint. The maps hold its alternates.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from agent.addresses import Family
from agent.failover.table import alternates, rules, sets
from agent.failover.table.sets import Element, SetKey
from agent.proxy.state.destinations import Destinations, PortEndpoints
from agent.proxy.state.failures import Reason
from agent.proxy.state.model import Algorithm, FailoverLevel, NodeConfig
from agent.proxy.state.topology import ready_or_draining

#: Failover needs at least one other endpoint to fail over to.
_MIN_ENDPOINTS = 2
_DNS_PORT = 53


def all_elements(destinations: Destinations, current: Iterable[Element] = ()) -> set[Element]:
    """Return the elements for all Services and for the node's IPs.

    ``current`` is the table's current contents. Alternates in it are kept if they are still valid.
    """
    of_services = service_elements(
        list(destinations), alternates.by_destination(current), index=destinations
    )
    return of_services | node_elements(destinations.node_ips)


def node_elements(node_ips: Iterable[str]) -> set[Element]:
    """Return the elements that list the IPs on which this node serves node ports."""
    return {(sets.NODE_IPS, (ip,)) for ip in node_ips}


def service_elements(
    destinations: Sequence[PortEndpoints],
    current: Mapping[SetKey, Mapping[str, str | int]],
    *,
    index: Destinations,
) -> set[Element]:
    """Return the elements that enable failover for the given Service ports.

    Args:
        destinations: The Service ports, with their endpoints.
        current: The current alternates, from ``alternates.by_destination``. Valid ones are kept.
        index: Provides the node's IPs and settings. Its name seeds the choice of alternates, so
            that nodes don't all send their retries to the same endpoints.
    """
    elements = set(_dns_endpoints(destinations, index.node.failover))
    for destination in destinations:
        port = destination.port
        if port.cluster_ip:
            elements.add((sets.CLUSTER_IPS, (port.cluster_ip,)))
            elements.update((sets.EJECTED, (port.cluster_ip, ip)) for ip in destination.ejected)
        elements.update(_unavailable(destination, index.node))
        retry_sets, eject_sets = _set_names(destination, index.node.failover)
        if not retry_sets and not eject_sets:
            continue

        without_alternates = restricted_keys(destination, index.node_ips)
        for key, pool, choices in _address_pools(destination, index.node.name):
            has_retries = bool(retry_sets) and choices >= _MIN_ENDPOINTS
            names = [*retry_sets, *eject_sets] if has_retries else eject_sets
            is_node_port = len(key) == 1
            elements.update((sets.node_port_set_name(n) if is_node_port else n, key) for n in names)
            if has_retries and key not in without_alternates:
                elements.update(pool.fill(key, current.get(key, {})))
    return elements


def _dns_endpoints(ports: Iterable[PortEndpoints], node_level: FailoverLevel) -> Iterator[Element]:
    """Yield the endpoints of UDP port 53 on each cluster IP whose clients may skip them.

    Queries are steered to the alternates of TCP port 53, so that must have the same endpoints.
    """
    dns = [each for each in ports if each.port.port == _DNS_PORT and each.port.cluster_ip]
    tcp = {each.port.service: each.internal for each in dns if each.port.protocol == "tcp"}
    for destination in dns:
        port, endpoints = destination.port, destination.internal
        can_skip = port.failover_on(node_level) >= FailoverLevel.EJECT and not port.affinity_seconds
        can_steer = (
            len(endpoints) >= _MIN_ENDPOINTS
            and endpoints == tcp.get(port.service)
            and len({endpoint.port for endpoint in endpoints}) == 1  # alternates share their port
        )
        if port.protocol == "udp" and can_skip and can_steer:
            for endpoint in endpoints:
                yield sets.DNS_ENDPOINTS, (port.cluster_ip, port.port, endpoint.ip)


def _unavailable(destination: PortEndpoints, node: NodeConfig) -> Iterator[Element]:
    """Yield the addresses at which the rules count the connections that get no endpoint."""
    port = destination.port
    if port.protocol == "sctp" or (destination.internal and destination.external):
        return

    has_endpoints = bool(ready_or_draining(destination.serving))
    reason = Reason.NO_LOCAL_ENDPOINTS if has_endpoints else Reason.NO_ENDPOINTS
    name = sets.unavailable_set_name(reason, port.protocol)
    if port.cluster_ip and not destination.internal:
        yield name, (port.cluster_ip, port.port)
    if not destination.external:
        for ip in (*port.external_ips, *port.load_balancer_ips):
            yield name, (ip, port.port)
            if node.lets_node_out and not has_endpoints and ip != port.cluster_ip:
                yield sets.external_set_name(port.protocol), (ip, port.port)
        if port.node_port and not port.shares_node_port:
            yield sets.node_port_set_name(name), (port.node_port,)


def restricted_keys(destination: PortEndpoints, node_ips: Collection[str]) -> list[SetKey]:
    """Return the ``(IP, port)`` addresses where alternates could let a blocked client through.

    These are load balancer IPs that have ``loadBalancerSourceRanges`` and are also in ``node_ips``.
    The failover rules don't check the ranges: they assume that any DNATed connection was allowed.
    But in iptables mode, an unrelated host port or node port rule for the same IP and port can DNAT
    a client from outside the ranges. If that connection were refused, its retry would be sent to
    one of the restricted Service's endpoints.
    """
    port = destination.port
    ips = port.load_balancer_ips if port.source_ranges else ()
    return [(ip, port.port) for ip in ips if ip in node_ips]


def stale_alternates(
    written: Collection[Element], destinations: Sequence[PortEndpoints], node: NodeConfig
) -> set[Element]:
    """Return the alternates and DNS endpoints that a change to a Service invalidates.

    ``written`` holds the Service's current elements, and ``destinations`` its ports after the
    change.
    """
    stale = {element for element in written if element[0] in sets.ALTERNATE_MAPS}
    current = alternates.by_destination(stale)
    for destination in destinations if stale else ():
        retry_sets, _ = _set_names(destination, node.failover)
        if retry_sets:
            for key, pool, _ in _address_pools(destination, ""):
                stale.difference_update(pool.keep(key, current.get(key, {})))

    dns_endpoints = {element for element in written if element[0] == sets.DNS_ENDPOINTS}
    return stale | dns_endpoints.difference(_dns_endpoints(destinations, node.failover))


def _set_names(
    destination: PortEndpoints, node_level: FailoverLevel
) -> tuple[list[str], list[str]]:
    """Return ``(retry set names, ejection set names)`` in which to list a Service port."""
    port = destination.port
    if port.pins_clients_on(node_level):
        return [], []

    level = port.failover_on(node_level)
    retry_sets = []
    if port.has_retries_on(node_level):
        retry_sets.append(sets.level_set_name(FailoverLevel.RETRY, port.protocol))
        # After an unanswered SYN, a non-random algorithm could keep picking the same endpoint.
        # Listing the address in NOT_RANDOM sends the retry to an alternate instead. Don't do that
        # with session affinity, where one lost packet must not move a client to another endpoint.
        if port.algorithm is not Algorithm.RANDOM and not port.affinity_seconds:
            retry_sets.append(sets.NOT_RANDOM)

    # Ejection needs a second endpoint to take over. If the traffic policy allows endpoints on other
    # nodes, count all serving endpoints, even those that topology hints currently exclude, because
    # the hints stop applying once the zone's last endpoint is ejected.
    endpoints = destination.serving if port.uses_cluster_endpoints else destination.usable
    can_eject = port.protocol != "sctp" and len(endpoints) >= _MIN_ENDPOINTS
    if level < FailoverLevel.EJECT or not can_eject:
        return retry_sets, []

    eject_sets = [sets.level_set_name(FailoverLevel.EJECT, port.protocol)]
    if port.affinity_seconds and port.protocol == "tcp":
        eject_sets.append(sets.STICKY)
    return retry_sets, eject_sets


def _address_pools(
    destination: PortEndpoints, node: str
) -> Iterator[tuple[SetKey, alternates.AlternatePool, int]]:
    """Yield ``(set key, possible alternates, usable endpoint count)`` for each Service address."""
    port = destination.port
    # With source-hash load balancing, a client must get the same endpoint through every node, so
    # the seed leaves out the node name.
    seed = port.name if port.algorithm is Algorithm.SOURCE_HASH else f"{port.name} {node}"
    if port.cluster_ip:
        internal = alternates.AlternatePool(destination.internal, seed)
        yield (port.cluster_ip, port.port), internal, destination.choices
    if port.externally_accessible:
        external = alternates.AlternatePool(destination.external, seed)
        for ip in (*port.external_ips, *port.load_balancer_ips):
            if ip != port.cluster_ip:  # avoid a duplicate map key
                yield (ip, port.port), external, len(destination.usable)
        # Skip the node port if another Service uses that port number on one of this node's IPs. A
        # ``(node port,)`` key has no IP, so it would match the other Service's connections too.
        if port.node_port and not port.shares_node_port:
            yield (port.node_port,), external, len(destination.usable)


def element_text(element: Element) -> str:
    """Format an element in nft(8) syntax, such as ``10.96.0.1 . 80 : 10.1.0.2``."""
    name, fields = element
    if name in sets.ALTERNATE_MAPS:
        return f"{' . '.join(map(str, fields[:-1]))} : {fields[-1]}"
    return " . ".join(map(str, fields))


def add_commands(family: Family, elements: Iterable[Element]) -> str:
    """Return the lines of an ``nft --file`` script that add ``elements`` to the table."""
    table = rules.table_name(family)
    return "".join(
        f"add element {table} {element[0]} {{ {element_text(element)} }}\n"
        for element in sorted(elements)
    )
