"""Probes, plain connections and their results. The kubectl plugin uses these types too."""

import enum

import msgspec

from agent.addresses import is_loopback
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind

#: Maximum number of endpoints that one command aims probes at.
MAX_ENDPOINTS = 10
#: Maximum number of endpoints that one command tests with a plain connection.
MAX_CONNECTIONS = 250
#: Linux takes three seconds to give up on an ARP or NDP lookup. Wait longer than that, so that a
#: failed lookup is reported as "unreachable" rather than as a timeout.
CONNECT_TIMEOUT_SECONDS = 4.0
#: A port that IANA hasn't assigned, so it should be closed. It serves as a control: if a host
#: returns an error for this port but not for the port being tested, the tested port is likely open.
CLOSED_PORT = 4
#: The bits of a probe's sequence number that identify its *run*: a batch of probes that other nodes
#: can listen for.
RUN_MASK = 0xFFFF0000


class Origin(enum.Enum):
    """Where a client is, as seen from the node that sends its probes."""

    NODE = "node"
    POD = "pod"
    #: Any other host. Replies to it are dropped before they leave the node.
    OUTSIDE = "outside"


class Source(msgspec.Struct, frozen=True):
    """The client that a probe is sent as.

    ``ip`` is empty for the node itself, and for an outside client whose address is made up.
    """

    origin: Origin
    ip: str = ""

    @classmethod
    def default(cls, destination: Destination) -> Source:
        """Return who to probe a destination as if the user named no client."""
        is_external = destination.is_external and not is_loopback(destination.address)
        return cls(Origin.OUTSIDE if is_external else Origin.NODE)

    @property
    def is_made_up(self) -> bool:
        """Whether this is an outside client that doesn't exist."""
        return self.origin is Origin.OUTSIDE and not self.ip

    @property
    def label(self) -> str:
        """The words after "from" in messages, such as ``outside`` or ``10.244.1.5``."""
        return self.ip or ("outside" if self.is_made_up else "the node")


class Path(msgspec.Struct, frozen=True, omit_defaults=True):
    """A client, and where it connects to.

    Attributes:
        aim: If set, the endpoint (``ip:port``) that the trace table DNATs the probe to, instead of
            letting the Service's rules pick one.
        is_masqueraded: Whether those rules would have marked an aimed probe for masquerading.
    """

    source: Source
    destination: Destination
    aim: str = ""
    is_masqueraded: bool = False

    @property
    def needs_pod_route(self) -> bool:
        """Whether the client is a pod whose own routes must lead to its node for this path."""
        is_cluster_ip = self.destination.kind is DestinationKind.CLUSTER_IP
        return is_cluster_ip and self.source.origin is Origin.POD

    @property
    def needs_challenge(self) -> bool:
        """Whether those routes need a test of their own, because no SYN-ACK will come."""
        return self.needs_pod_route and self.destination.protocol == "udp"

    @property
    def unaimed(self) -> Path:
        """The same client's path to the same address, on which the Service's rules decide."""
        return Path(self.source, self.destination)

    @property
    def label(self) -> str:
        """The endpoint that the path is aimed at or else its destination, as shown in messages."""
        return f"{self.aim}/{self.destination.protocol}" if self.aim else self.destination.label


class Probe(msgspec.Struct, frozen=True):
    """A packet to send along a path.

    ``sequence`` is the TCP sequence number or the UDP payload. It is even, so that the reply's
    acknowledgment number, which is one higher, differs only in the lowest bit.
    """

    path: Path
    sequence: int


class Batch(msgspec.Struct, frozen=True, omit_defaults=True):
    """One node's part in a run.

    Attributes:
        run: The run's number.
        probes: The probes to send.
        listen: Whether to also report on the probes that other nodes send.
        awaited: If set, listening ends early once the probes with these numbers have arrived.
        has_listeners: Whether other nodes need time to start listening for this node's probes.
    """

    run: int = 0
    probes: tuple[Probe, ...] = ()
    listen: bool = False
    awaited: tuple[int, ...] = ()
    has_listeners: bool = False


class Outcome(enum.Enum):
    """How a probe ended. The values appear in JSON output and must not change."""

    #: A SYN-ACK came back.
    ACCEPTED = "accepted"
    #: A UDP probe was passed on to one of the node's pods, or to the node itself.
    DELIVERED = "delivered"
    #: A UDP probe left the node for another host.
    FORWARDED = "forwarded"
    #: An RST came back.
    REFUSED = "refused"
    #: The probe got through the node, but no reply came back.
    NO_REPLY = "no reply"
    #: A rule stopped the probe or its reply.
    STOPPED = "stopped"
    #: The probe or its reply vanished between two hooks, for example for lack of a route.
    LOST = "lost"
    #: The probe or its reply left one node, and the other node listened for it in vain.
    LOST_IN_TRANSIT = "lost in transit"
    #: The node kept a probe for another host, or the SYN-ACK left on the wrong interface or with
    #: the wrong source.
    MISROUTED = "misrouted"
    #: A rule DNATed the probe to something that isn't one of the Service's endpoints.
    DIVERTED = "diverted"
    #: No rule DNATed a probe for a Service's address.
    UNTRANSLATED = "untranslated"
    #: The probe left with the client's address, although no reply can come back that way.
    UNMASQUERADED = "unmasqueraded"
    #: The probe was accepted, but not when it was padded to the client's MTU.
    TOO_LARGE = "too large"
    #: The probe wasn't sent, traced or confirmed, which proves nothing about the connection.
    UNSEEN = "unseen"
    #: The probe was for a node port at another node's address, so outside clients don't come here.
    INAPPLICABLE = "inapplicable"


class Fate(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one node saw of a probe.

    Attributes:
        text: A phrase for the user, such as ``dropped by filter FORWARD rule 1``.
        endpoint: The ``ip:port`` that the probe was addressed to after any DNAT. Empty if a probe
            for a Service's address failed without being DNATed.
        translated_by: The table and chain that DNATed it, or empty if the trace shows none.
        rule: The rule that stopped it, as the kernel's tools print it.
        source_ip: The probe's source IP when it was last seen, which masquerading changes.
        is_policy: Whether that rule belongs to a known NetworkPolicy implementation.
        met_policy: Whether the probe passed through such an implementation's rules at all.
        is_intended: Whether the Service asks for that rule, as with a Local traffic policy.
    """

    outcome: Outcome
    text: str
    endpoint: str = ""
    translated_by: str = ""
    rule: str = ""
    source_ip: str = ""
    is_policy: bool = False
    met_policy: bool = False
    is_intended: bool = False

    @property
    def has_cause(self) -> bool:
        """Whether the probe failed for a reason that this node can name."""
        is_mishandled = self.outcome in {Outcome.MISROUTED, Outcome.DIVERTED, Outcome.UNTRANSLATED}
        is_unfit = self.outcome in {Outcome.UNMASQUERADED, Outcome.TOO_LARGE}
        return is_mishandled or is_unfit or self.outcome in {Outcome.STOPPED, Outcome.LOST}

    @property
    def has_failed(self) -> bool:
        """Whether the probe failed, wherever that happened."""
        symptoms = {Outcome.REFUSED, Outcome.NO_REPLY, Outcome.LOST_IN_TRANSIT}
        return self.has_cause or self.outcome in symptoms


#: The fate of a probe that left no trace on the node that sent it.
TAKEN = Fate(
    Outcome.UNSEEN, "taken before netfilter saw them, by eBPF or by an ingress or bridge rule"
)


class ProbeResult(msgspec.Struct, frozen=True):
    """The fate of the probe that ``node`` sent along a path. ``place`` is the node that saw it."""

    node: str
    path: Path
    fate: Fate
    place: str

    @property
    def has_failed_on_sender(self) -> bool:
        """Whether the probe or its reply failed on the node that sent it."""
        return self.fate.has_cause and self.place == self.node


class SuspectAddress(msgspec.Struct, frozen=True):
    """A Service's address at which every probe failed, or full-size packets were lost.

    It ``is_silent`` if the node saw no cause, so that a policy on another node may be to blame.
    """

    service: str
    address: str
    is_silent: bool


class ConnectResult(enum.Enum):
    """The outcome of a connection attempt. The values appear in JSON output and must not change."""

    #: The endpoint replied, or its UDP port appears to be open: the host returned no error for that
    #: port, but did return one for ``CLOSED_PORT``.
    ACCEPTED = "accepted"
    #: A TCP RST or an ICMP "port unreachable" error, from either the endpoint or a REJECT rule.
    REFUSED = "refused"
    NO_ANSWER = "no answer"
    #: Any other error, such as a missing route or a failed ARP lookup.
    UNREACHABLE = "unreachable"


class DnsResponse(msgspec.Struct, frozen=True):
    """A DNS response code, such as ``NXDOMAIN``, and the IPs that the name resolved to."""

    code: str
    addresses: tuple[str, ...] = ()


class Connection(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of an ordinary connection from a node straight to an endpoint.

    ``dns`` is the response to a DNS query, or None if there was no query or no response.
    """

    target: ConnectTarget
    result: ConnectResult
    dns: DnsResponse | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the attempt failed. A UDP timeout doesn't count, as servers needn't reply."""
        is_udp_timeout = (self.target.protocol, self.result) == ("udp", ConnectResult.NO_ANSWER)
        return self.result is not ConnectResult.ACCEPTED and not is_udp_timeout


class ProbeReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node saw of one run.

    Attributes:
        fates: The fates of the node's own probes, by sequence number. Probes that couldn't be sent
            are missing.
        arrivals: The fates of the other nodes' probes that came through this node.
        tunnel: How a VXLAN packet with one of the probes in it was stopped, if one was. The trace
            doesn't show enough of such a packet to tell which probe it carried.
        skipped: Sentences that say what couldn't be checked, and why.
        sent_at: When the node sent its probes, as a Unix time.
        listened: The Unix times between which a probe had to be sent to show up in ``arrivals``.
    """

    fates: dict[int, Fate] = {}
    arrivals: dict[int, Fate] = {}
    tunnel: Fate | None = None
    skipped: tuple[str, ...] = ()
    sent_at: float = 0.0
    listened: tuple[float, float] | None = None

    def was_listening_for(self, sender: ProbeReport) -> bool:
        """Return whether this node would have seen another node's probes, had they arrived."""
        return self.listened is not None and self.listened[0] <= sender.sent_at <= self.listened[1]
