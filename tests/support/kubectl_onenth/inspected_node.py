"""A stand-in for ``onenth inspect``, the command that the kubectl plugin runs on each node.

It reads generated iptables rules with the real reader. No packets are sent: the test says how
connections and probes end. tests/extended/kernel/diagnostics covers what the kernel really does.
"""

import base64
import dataclasses
import functools
import zlib
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import Mock

import msgspec

from agent.addresses import Family
from agent.diagnostics.node_report import NodeReport, NodeRequest
from agent.diagnostics.probe.model import (
    Connection,
    ConnectResult,
    DnsResponse,
    Fate,
    Origin,
    Outcome,
    Path,
    ProbeReport,
)
from agent.diagnostics.programmed import ProgrammedDestination
from agent.diagnostics.readers.iptables import IptablesReader
from agent.proxy.iptables.kernel.backend_choice import Backend
from kubectl_onenth.reports.responses import CommandOutput

DROPPED = Fate(Outcome.STOPPED, "dropped by filter FORWARD rule 1", rule="-A FORWARD -j DROP")
DENIED = Fate(Outcome.STOPPED, "dropped by filter cali-tw-1 rule 3", is_policy=True)
_DELIVERED = Fate(Outcome.DELIVERED, "sent out on veth0")
_FATES = {
    "accepted": Fate(Outcome.ACCEPTED, "accepted"),
    "refused": Fate(Outcome.REFUSED, "refused"),
    "no answer": Fate(Outcome.NO_REPLY, "sent out on tun0, but no reply came"),
}


def parse_request(arguments: Sequence[str]) -> NodeRequest:
    """Decode the arguments of ``onenth inspect REQUEST``."""
    command, request = arguments
    assert command == "inspect"
    return msgspec.json.decode(zlib.decompress(base64.urlsafe_b64decode(request)), type=NodeRequest)


@dataclasses.dataclass
class InspectedNode:
    """An exec handler for ``onenth inspect``. It also finds no problems for ``onenth verify``.

    Attributes:
        rules: The node's IPv4 rules, as ``iptables-save`` prints them.
        connect: Takes an endpoint (``ip:port``), and returns how connections and TCP probes to it
            end: ``accepted``, ``refused`` or ``no answer``.
        firewall: Takes a probe's path and its endpoint, and returns its fate if the node stops it.
        answer: The response to every DNS query, or None for no response.
        fields: The fields of the ``NodeReport`` to override.
    """

    rules: str
    connect: Callable[[str], str] = lambda _: "accepted"
    firewall: Callable[[Path, str], Fate | None] = lambda *_: None
    answer: DnsResponse | None = None
    fields: dict[str, Any] = dataclasses.field(default_factory=dict)

    def __call__(self, arguments: Sequence[str]) -> CommandOutput:
        if arguments[0] == "verify":
            return CommandOutput(0, b'{"findings": []}')
        return CommandOutput(0, msgspec.json.encode(self._inspect(parse_request(arguments))))

    def _inspect(self, request: NodeRequest) -> NodeReport:
        rules = [rule for rule in _read(self.rules) if _is_requested(rule, request)]
        batch = request.batch
        fates = {p.sequence: self._fate(p.path, turn) for turn, p in enumerate(batch.probes)}
        query_result = ConnectResult.ACCEPTED if self.answer else ConnectResult.NO_ANSWER
        report = NodeReport(
            rules={Family.V4: rules},
            probes=ProbeReport(fates, dict.fromkeys(batch.awaited, _DELIVERED)),
            connections=tuple(
                Connection(target, ConnectResult(self.connect(target.endpoint)))
                for target in request.connections
            ),
            answers=tuple(Connection(ip, query_result, self.answer) for ip in request.dns_servers),
        )
        return msgspec.structs.replace(report, **self.fields)

    def _fate(self, path: Path, turn: int) -> Fate:
        """Return a probe's fate. Instead of being picked at random, the endpoints take turns."""
        destination = path.destination
        endpoint = path.aim or destination.target.endpoint
        if destination.has_rules and not path.aim:
            request = NodeRequest(destinations=(destination,))
            endpoints = [
                endpoint
                for rule in _read(self.rules)
                if _is_requested(rule, request)
                for endpoint in _endpoints(rule, path.source.origin)
            ]
            if not endpoints:
                return Fate(Outcome.UNTRANSLATED, "no Service rule translated it")
            endpoint = endpoints[turn % len(endpoints)]

        fate = _FATES[self.connect(endpoint)]
        if destination.protocol == "udp":
            fate = _DELIVERED
        fate = self.firewall(path, endpoint) or fate
        chain = "nat KUBE-SEP" if destination.has_rules else ""
        return msgspec.structs.replace(fate, endpoint=endpoint, translated_by=chain)


@functools.lru_cache(maxsize=16)
def _read(rules: str) -> list[ProgrammedDestination]:
    def save(*_: object, table: str, **_options: object) -> str:
        return rules.partition(f"*{table}\n")[2].partition("COMMIT")[0]

    return IptablesReader(Mock(backend=Backend.LEGACY, save=save), Mock()).destinations(Family.V4)


def _is_requested(rule: ProgrammedDestination, request: NodeRequest) -> bool:
    keys = (destination.key for destination in request.destinations)
    return any(
        address == rule.address and port in {0, rule.port} and protocol in {"", rule.protocol}
        for _, address, port, protocol in keys
    )


def _endpoints(rule: ProgrammedDestination, origin: Origin) -> dict[str, str]:
    if origin is Origin.OUTSIDE:
        return rule.local_endpoints or rule.endpoints
    return rule.endpoints or rule.local_endpoints
