"""Test endpoints with ordinary connections from this node, which need no privilege.

TCP connections are closed without sending data. UDP endpoints get an empty datagram or a DNS query.
"""

import select
import socket

from agent.addresses import split_endpoint
from agent.diagnostics.probe.model import (
    CLOSED_PORT,
    CONNECT_TIMEOUT_SECONDS,
    Connection,
    ConnectResult,
    DnsResponse,
)
from agent.diagnostics.target import ConnectTarget


def connect(target: ConnectTarget, name: str = "") -> Connection:
    """Connect to an endpoint. A network error is returned as the result, not raised.

    If ``name`` is given, a UDP endpoint is sent a DNS query for it instead of an empty datagram.
    """
    ip, port = split_endpoint(target.endpoint)
    result = ConnectResult.ACCEPTED
    answer = None
    try:
        if target.protocol == "tcp":
            socket.create_connection((ip, port), CONNECT_TIMEOUT_SECONDS).close()
        elif name:
            answer = _resolve(ip, port, name)
        else:
            _send_empty_datagram(ip, port)
    except ConnectionRefusedError:
        result = ConnectResult.REFUSED
    except TimeoutError, PermissionError:  # the latter if the node's firewall drops a datagram
        result = ConnectResult.NO_ANSWER
    except OSError:
        result = ConnectResult.UNREACHABLE
    return Connection(target, result, answer)


def _udp_socket(ip: str) -> socket.socket:
    udp = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM)
    udp.setblocking(False)  # noqa: FBT003  the argument is positional-only
    return udp


def _send_empty_datagram(ip: str, port: int) -> None:
    """Raise OSError unless a UDP socket appears to be listening on the port.

    Getting no reply is ambiguous: the server may have ignored the datagram, or the host may have
    dropped it or rate-limited its ICMP errors. We therefore send a second datagram to a closed port
    as a control. If only the control gets "port unreachable", the tested port is taken to be open.
    """
    with _udp_socket(ip) as tested, _udp_socket(ip) as control:
        for udp, number in ((tested, port), (control, CLOSED_PORT)):
            udp.connect((ip, number))
            udp.send(b"")
        readable, _, _ = select.select([tested, control], [], [], CONNECT_TIMEOUT_SECONDS)
        if not readable:
            raise TimeoutError
        try:
            readable[0].recv(1)
        except ConnectionRefusedError:
            if readable[0] is tested:
                raise


def _resolve(ip: str, port: int, name: str) -> DnsResponse:
    """Query the DNS server at ``ip`` for A records, falling back to AAAA on an empty answer."""
    import dns.query  # noqa: PLC0415  takes 0.1 s to import, and few runs need it

    for kind in (dns.rdatatype.A, dns.rdatatype.AAAA):
        with _udp_socket(ip) as udp:
            udp.connect((ip, port))  # the kernel only reports ICMP errors on connected sockets
            try:
                query = dns.message.make_query(name, kind)
                response = dns.query.udp(query, ip, CONNECT_TIMEOUT_SECONDS, port, sock=udp)
            except dns.exception.Timeout as error:
                raise TimeoutError from error
            except dns.exception.DNSException:
                return DnsResponse("an invalid message")

        records = (rr for rrset in response.answer if rrset.rdtype is kind for rr in rrset)
        addresses = tuple(sorted(record.to_text() for record in records))
        if addresses or response.rcode():
            break
    return DnsResponse(dns.rcode.to_text(response.rcode()), addresses)
