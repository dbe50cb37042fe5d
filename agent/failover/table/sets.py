"""What the agent needs to know about the sets and maps of the ``onenth-failover`` nftables table.

The files in ``template/`` declare and explain them. The agent fills the static sets. The rules
fill the dynamic sets, whose elements expire.
"""

from typing import NamedTuple

from agent.proxy.state.failures import OUTAGE_REASONS, Reason
from agent.proxy.state.model import FailoverLevel

#: The fields of an element: IPs in canonical form, and ports. For example, ``("10.96.0.1", 80)``.
SetKey = tuple[str | int, ...]
#: ``(set or map name, fields)``. In a map, the last field is the value.
Element = tuple[str, SetKey]

# Static sets and maps.

SLOTS = range(5)
NODE_IPS = "node-ips"
CLUSTER_IPS = "cluster-ips"
EJECTED = "ejected"
NOT_RANDOM = "not-random"
STICKY = "sticky"
DNS_ENDPOINTS = "dns-endpoints"
#: One map per slot, from a destination to the IP of its alternate in that slot.
ALTERNATES = tuple(f"alternate-{slot}" for slot in SLOTS)
ALTERNATE_PORT = "alternate-port"  # maps a destination to the port that its alternates share


class StaticSet(NamedTuple):
    """The field types of a static set's key and, for a map, of its value.

    ``str`` represents an IP address, and ``int`` a port.
    """

    key: tuple[type, ...]
    value: tuple[type, ...] = ()


def node_port_set_name(name: str) -> str:
    """Return the name of a set's counterpart that is keyed by node port instead of IP and port."""
    return f"{name}-node-ports"


def level_set_name(level: FailoverLevel, protocol: str) -> str:
    """Return the name of the set of destinations that have a level enabled, like ``retry-tcp``."""
    return f"{level}-{protocol}"


def unavailable_set_name(reason: Reason, protocol: str) -> str:
    """Return the name of a set of destinations without an endpoint, like ``no-endpoints-tcp``."""
    return f"{reason}-{protocol}".replace("_", "-")


def external_set_name(protocol: str) -> str:
    """Return the name of a set of external addresses without an endpoint, like ``external-tcp``."""
    return f"external-{protocol}"


def _by_destination(name: str, *value: type) -> dict[str, StaticSet]:
    return {name: StaticSet((str, int), value), node_port_set_name(name): StaticSet((int,), value)}


STATIC_SETS: dict[str, StaticSet] = {
    NODE_IPS: StaticSet((str,)),
    CLUSTER_IPS: StaticSet((str,)),
    **_by_destination("retry-tcp"),
    **_by_destination(NOT_RANDOM),
    **_by_destination(ALTERNATE_PORT, int),
    **{
        name: fields
        for alternate in ALTERNATES
        for name, fields in _by_destination(alternate, str).items()
    },
    **_by_destination("no-endpoints-tcp"),
    **_by_destination("no-endpoints-udp"),
    "external-tcp": StaticSet((str, int)),
    "external-udp": StaticSet((str, int)),
    **_by_destination("no-local-endpoints-tcp"),
    **_by_destination("no-local-endpoints-udp"),
    **_by_destination("eject-tcp"),
    **_by_destination("eject-udp"),
    **_by_destination(STICKY),
    DNS_ENDPOINTS: StaticSet((str, int, str)),
    EJECTED: StaticSet((str, str)),
}
#: The names of all maps that hold the IPs or ports of alternates.
ALTERNATE_MAPS = frozenset(name for name, fields in STATIC_SETS.items() if fields.value)


# Dynamic sets.


class DynamicSet(NamedTuple):
    """A dynamic set that the agent or the CLI reads.

    Attributes:
        seconds: The set's timeout, as declared in the template. Subtracting an element's remaining
            time from it gives the element's age.
    """

    name: str
    seconds: float


#: ``$HANDSHAKE_TIMEOUT`` and ``$STEERING_TIMEOUT`` in ``names.nft``.
HANDSHAKE_SECONDS = 20
STEERING_SECONDS = 6

CONNECTING = DynamicSet("connecting", HANDSHAKE_SECONDS)
FAST_OPEN = DynamicSet("fast-open", 130)
REFUSING = DynamicSet("refusing", 60)
UNRESPONSIVE = DynamicSet("unresponsive", 5)
LAST_REPLY = DynamicSet("last-reply", 600)
SILENT = DynamicSet("silent", 930)
STALLED = DynamicSet("stalled", 130)
DIRECT_REPLY = DynamicSet("direct-reply", 60)
RESET_ANSWERED = DynamicSet("reset-answered", 3)
INVALID_TCP = DynamicSet("invalid-tcp", 60)
INVALID_OTHER = DynamicSet("invalid-other", INVALID_TCP.seconds)

#: The sets that count each destination's failed connections. Each has an overflow counter.
TALLIES = {each: f"tally-{each}".replace("_", "-") for each in (*OUTAGE_REASONS, Reason.RECOVERED)}
#: The sets that hold some of each tally's clients.
CLIENTS = {each: f"clients-{each}".replace("_", "-") for each in TALLIES}
MAX_CLIENTS = 4096  # the size of each
MISDIRECTED = "clients-misdirected"
RECOVERED_LATE = "tally-recovered-late"


class SilenceSets(NamedTuple):
    """The names of the sets that tell which endpoints ignore which clients."""

    tally: str
    clients: str
    has_answered: str


TCP_SILENCES = SilenceSets(TALLIES[Reason.UNANSWERED], CLIENTS[Reason.UNANSWERED], "has-answered")
DNS_SILENCES = SilenceSets(*(f"{name}-dns" for name in TCP_SILENCES))

#: While one of these sets is full, some connections get no failover. Each set has an overflow
#: counter so that the agent can report this.
ESSENTIAL_SETS = (
    "connecting",
    "masqueraded",
    "endpoints",
    "slow",
    "attempts",
    "clients",
    "nudged",
    "replying",
    "last-reply",
    "silent",
    "stalled",
)


def overflow_counter(name: str) -> str:
    """Return the name of the counter of packets that found the set ``name`` full."""
    return f"{name}-full"
