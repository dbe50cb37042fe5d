"""A fake cluster DNS server and pod resolver.

Both work from a ``Scene``, which describes a test cluster's Services, pods and DNS settings.
"""

import contextlib
import socket
import threading
from collections.abc import Iterator

import dns.message
import dns.query
import dns.rrset

from tests.support.kubectl_onenth.scene import EXTERNAL, Scene, ScenePod

#: The only name outside the cluster domain that resolves.
EXTERNAL_NAME = "db.example.test"
#: The query timeout can be short, because the server is a thread in the test process.
_QUERY_TIMEOUT_SECONDS = 1.0


@contextlib.contextmanager
def serving(server: socket.socket, scene: Scene) -> Iterator[None]:
    """Serve the scene's DNS records on the bound UDP socket ``server``, in a background thread."""

    def serve() -> None:
        while (received := server.recvfrom(512))[1]:
            if len(received[0]) >= 12:  # like CoreDNS, ignore anything shorter than a header
                server.sendto(
                    _build_response(scene, dns.message.from_wire(received[0])), received[1]
                )

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        # On an unconnected socket, shutdown() raises ENOTCONN but still unblocks recvfrom().
        with contextlib.suppress(OSError):
            server.shutdown(socket.SHUT_RD)
        thread.join()


def _build_response(scene: Scene, query: dns.message.Message) -> bytes:
    (question,) = query.question
    name = question.name.to_text().rstrip(".")
    addresses = _addresses(scene, name)
    response = dns.message.make_response(query)
    if scene.dns_failure and name.endswith(scene.domain):
        response.set_rcode(dns.rcode.from_text(scene.dns_failure))
    elif not addresses:
        response.set_rcode(dns.rcode.NXDOMAIN)
    elif ips := [ip for ip in addresses if (":" in ip) == (question.rdtype is dns.rdatatype.AAAA)]:
        response.answer.append(dns.rrset.from_text(question.name, 5, "IN", question.rdtype, *ips))
    return response.to_wire()


def _addresses(scene: Scene, name: str) -> list[str]:
    """Return the IPs of both families for a fully qualified name, or an empty list if it has none.

    As a simplification, every headless Service resolves to the ready endpoints of the Service named
    ``web``, rather than to its own.
    """
    for service in scene.services:
        spec, metadata = service["spec"], service["metadata"]
        if not f".{name}".endswith(
            f".{metadata['name']}.{metadata['namespace']}.svc.{scene.domain}"
        ):
            continue
        if "externalName" in spec:
            return _addresses(scene, spec["externalName"])
        if spec["clusterIP"] != "None":
            return list(spec["clusterIPs"])
        slices = (e for e in scene.objects() if e["metadata"]["name"].startswith("web-web"))
        endpoints = (each for piece in slices for each in piece["endpoints"])
        return [each["addresses"][0] for each in endpoints if each["conditions"]["ready"]]
    return [EXTERNAL] if name == EXTERNAL_NAME else []


def look_up(scene: Scene, pod: ScenePod, name: str) -> list[str] | str:
    """Resolve ``name`` as ``pod`` would, honoring its DNS policy and search domains.

    Returns:
        The IPs on success. Otherwise, ``NXDOMAIN``, ``SERVFAIL``, or ``no-DNS`` if the server is
        unreachable.
    """
    server = scene.dns_servers[pod.node]
    domains = [f".{pod.namespace}.svc.{scene.domain}", f".svc.{scene.domain}", ""]
    default = "ClusterFirstWithHostNet" if pod.spec.get("hostNetwork") else "ClusterFirst"
    if pod.spec.get("dnsPolicy", "ClusterFirst") != default:
        return "NXDOMAIN"  # the pod uses the node's DNS server, which doesn't know cluster names
    for domain in domains:
        for kind in ("A", "AAAA"):
            try:
                query = dns.message.make_query(name + domain, kind)
                response = dns.query.udp(query, server, _QUERY_TIMEOUT_SECONDS)
            except dns.exception.Timeout, OSError:
                return "no-DNS"
            if response.answer:
                return [each.to_text() for each in response.answer[0]]
            if response.rcode() is dns.rcode.SERVFAIL:
                return "SERVFAIL"
    return "NXDOMAIN"
