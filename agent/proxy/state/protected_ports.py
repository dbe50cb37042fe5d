"""Keep Services away from the ports that the cluster depends on.

These are the kubelet's and the agent's ports on this node's IPs, and the API server's. A Service
loses only that IP on that TCP port, or that node port. Load balancer IPs are treated like external
IPs, because k3s gives every LoadBalancer Service the nodes' own addresses.

Some clusters reach the API server through a Service, and would be cut off without its rules. Such
a Service keeps the address; see ``ProtectedPorts._fronts_api_server``.
"""

from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.state.endpoint_slices import SliceState
from agent.proxy.state.external_addresses import (
    EXTERNAL_IP,
    LOAD_BALANCER_IP,
    IgnoredAddress,
    Message,
    Unserved,
)
from agent.proxy.state.model import ServicePort
from agent.proxy.state.node import NODE_PORTS
from agent.proxy.state.services import HOST_PORT_COVERED, AddressPolicy, Problem, make_problems

#: The Service whose endpoints are the API servers.
KUBERNETES_SERVICE = Key("default", "kubernetes")
#: A Service may take this host port, with a warning. A Git server needs it, and the cluster works
#: without sshd.
SSH_PORT = 22
_HTTPS_PORT = 443


class ProtectedPorts:
    """Adjusts a Service's ports to this node's own addresses and those of the API server.

    Attributes:
        host_ips: All of this node's IPs, from its interfaces and its Node object.
    """

    def __init__(self, policy: AddressPolicy) -> None:
        self.host_ips = frozenset[str]()
        self._policy = policy
        self._host_ports = policy.host_ports
        #: Every port number that is or was protected. In a ``ServicePort``, 0 means no port.
        self._needed = {*policy.host_ports, *(port for _, port in policy.api_server)} - {0}
        self._api_endpoints: set[tuple[str, int]] = set()

    def set_kubelet_port(self, number: int) -> bool:
        """Protect the port that the Node object names, and return whether that changes anything."""
        self._needed.add(number)
        before, self._host_ports = self._host_ports, self._policy.host_ports | {number}
        return self._host_ports != before

    def add_api_endpoints(self, state: SliceState) -> bool:
        """Learn the API servers' own addresses from a slice of ``KUBERNETES_SERVICE``.

        None is forgotten. An API server removes itself when it shuts down, and the Service in front
        of it must still have its rules when it comes back. Returns whether a port number is new.
        """
        before = len(self._needed)
        for _, _, number in state.ports:
            self._needed.add(number)
            self._api_endpoints.update((endpoint.ip, number) for endpoint in state.endpoints)
        return len(self._needed) > before

    def may_affect(self, ports: Iterable[ServicePort]) -> bool:
        """Return whether ``apply`` could ever adjust or report these ports."""
        return any(
            not self._needed.isdisjoint((port.node_port, port.health_check_node_port))
            or (port.port in self._needed and (port.external_ips or port.load_balancer_ips))
            for port in ports
        )

    def apply(
        self,
        key: Key,
        ports: dict[Family, tuple[ServicePort, ...]],
        slices: Collection[SliceState],
    ) -> tuple[dict[Family, tuple[ServicePort, ...]], tuple[Problem, ...]]:
        """Return a Service's ports without the protected addresses, and the problems to report."""
        at_api_server: list[Message] = []
        at_host: list[Message] = []

        def adjust(port: ServicePort) -> ServicePort:
            if port.protocol == "tcp" and port.port in self._needed:
                api_ips = self._intercepted_api_ips(port, slices)
                reason = "it would intercept connections to the API server"
                port = _without_ips(port, api_ips, reason, at_api_server)
                if port.port in self._host_ports and port.port != SSH_PORT:
                    port = self._spare_node(port, at_host)
                at_host.extend(self._host_port_warnings(port))
            return self._spare_node_ports(port, slices, at_host)

        adjusted = {family: tuple(map(adjust, ports[family])) for family in ports}
        return adjusted, (
            *make_problems(key, at_api_server),
            *make_problems(key, at_host, HOST_PORT_COVERED),
        )

    def _spare_node(self, port: ServicePort, messages: list[Message]) -> ServicePort:
        """Take this node's IPs from a port, including any that it may get before we notice.

        A load balancer that lists none of them has addresses of its own. The kernel may consider
        those local too, as on GCE, so the rules must not skip local addresses for its sake.
        """
        lists_nodes = not self.host_ips.isdisjoint(port.load_balancer_ips)
        reason = "on a node's own IP, that port belongs to the kubelet or to onenth"
        port = _without_ips(port, self.host_ips, reason, messages)
        may_become_local = port.external_ips or (lists_nodes and port.load_balancer_ips)
        return replace(port, spares_node=bool(may_become_local))

    def _spare_node_ports(
        self, port: ServicePort, slices: Collection[SliceState], messages: list[Message]
    ) -> ServicePort:
        """Take the node ports from a port if the cluster needs them, as a wide range allows."""

        def remaining(what: str, number: int) -> int:
            if number and number in self._host_ports - {SSH_PORT}:
                owner = "the kubelet or to onenth"
            elif self._is_api_port_on_node(number) and not self._leads_to_api_server(port, slices):
                owner = "the API server"
            else:
                return number
            subject = f"{what} {number}"
            text = f"{subject} is ignored: that port belongs to {owner}; choose another"
            messages.append(Unserved(subject, text))
            return 0

        if port.protocol == "tcp":
            port = replace(port, node_port=remaining("node port", port.node_port))
        health_check = remaining("health check node port", port.health_check_node_port)
        return replace(port, health_check_node_port=health_check)

    def _is_api_port_on_node(self, number: int) -> bool:
        # In the default range, the agent's URL is most likely some cluster's node port itself.
        addresses = self._api_endpoints | (
            set() if number in NODE_PORTS else self._policy.api_server
        )
        ips = {ip for ip, port in addresses if port == number}
        # The API server's address can move to this node at any time, as with kube-vip. But ordinary
        # Services need these numbers, and a hosted control plane often has them too.
        if number == _HTTPS_PORT or number in NODE_PORTS:
            ips &= self.host_ips
        return bool(ips)

    def _host_port_warnings(self, port: ServicePort) -> Iterator[str]:
        if port.port in self._host_ports:
            for ip in filter(self.host_ips.__contains__, port.addresses):
                yield (
                    f"it intercepts connections to this node's own {ip} port"
                    f" {port.port}/tcp; remove the address or change the port"
                )

    def _intercepted_api_ips(self, port: ServicePort, slices: Collection[SliceState]) -> set[str]:
        """Return the IPs at which a port would take the agent's connections to the API server.

        The agent would be cut off, and wouldn't even see the Service being deleted.
        """
        ips = {ip for ip, number in self._policy.api_server if number == port.port}
        listed = ips.intersection((*port.external_ips, *port.load_balancer_ips))
        return {ip for ip in listed if not self._fronts_api_server(port, ip, slices)}

    def _fronts_api_server(
        self, port: ServicePort, ip: str, slices: Collection[SliceState]
    ) -> bool:
        """Return whether the cluster reaches its API server through this port at ``ip``."""
        if port.service.namespace == "kube-system" or port.service == KUBERNETES_SERVICE:
            return True
        if (ip, port.port) in self._api_endpoints:  # an API server listens there by itself
            return False

        # A load balancer next to default/kubernetes, as in SUSE Edge, may list other addresses of
        # the API servers than they advertise. One that has node IPs is an ordinary one on k3s.
        is_assigned = ip in port.load_balancer_ips
        has_node_ip = not self.host_ips.isdisjoint(port.load_balancer_ips)
        if (
            port.service.namespace == KUBERNETES_SERVICE.namespace
            and is_assigned
            and not has_node_ip
        ):
            return True
        return self._leads_to_api_server(port, slices)

    def _leads_to_api_server(self, port: ServicePort, slices: Collection[SliceState]) -> bool:
        return any(
            (endpoint.ip, number) in self._api_endpoints
            for state in slices
            for name, protocol, number in state.ports
            if (name, protocol) == (port.port_name, port.protocol)
            for endpoint in state.endpoints
        )


def _without_ips(
    port: ServicePort, ips: Collection[str], reason: str, messages: list[Message]
) -> ServicePort:
    """Remove external IPs and load balancer IPs from a port, adding a message for each."""

    def remaining(what: str, listed: tuple[str, ...]) -> tuple[str, ...]:
        messages.extend(IgnoredAddress(what, ip, reason, port.port) for ip in listed if ip in ips)
        return tuple(ip for ip in listed if ip not in ips)

    return replace(
        port,
        external_ips=remaining(EXTERNAL_IP, port.external_ips),
        load_balancer_ips=remaining(LOAD_BALANCER_IP, port.load_balancer_ips),
    )
