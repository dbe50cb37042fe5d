"""The sets and maps of the ``onenth-failover`` nftables table, and the keys used to look them up.

The table's rules make clients retry failed TCP handshakes, and track whether endpoints reply. The
agent fills its *static* sets. The rules fill its *dynamic* sets, whose elements expire. Terms used
here:

- *destination*: The IP and port that a client connects to, before DNAT.
- *attempt*: A SYN for which an endpoint is selected. Every attempt after the first in a handshake
  is a *retry*.
- *refusal*: An RST in reply to a SYN.
- *nudge*: A refusal rewritten into a bad ACK, which makes the client retransmit its SYN early.
- *alternate*: An endpoint to which a retry can be *steered* (DNATed directly). Each destination has
  up to five, in numbered *slots*.
- *level*: How much failover is enabled: ``none``, ``retry``, ``eject`` (also stop using the
  endpoints of dead nodes) or ``full``. Each level includes the previous ones.

Expressions are written for IPv4, and the ``rules`` module converts them for IPv6. For nft 1.0.6 to
be able to list a set, its declaration must use ``typeof``, have at most four fields, and name a
specific protocol (``tcp dport`` rather than ``th dport``).
"""

from __future__ import annotations

from typing import NamedTuple

from agent.state.model import FailoverLevel

#: The fields of an element: IPs in canonical form, and ports. For example, ``("10.96.0.1", 80)``.
SetKey = tuple[str | int, ...]
#: ``(set or map name, fields)``. In a map, the last field is the value.
Element = tuple[str, SetKey]

# Lookup keys. They use conntrack fields, which are the same for packets in both directions.

CLIENT = "ct original ip saddr"
ENDPOINT = "ct reply ip saddr"
SERVICE = "ct original ip daddr . ct original proto-dst"
CONNECTION = f"{CLIENT} . ct original proto-src . {SERVICE}"
#: Identifies the handshake that a reply belongs to. The acknowledgment number is the same for all
#: of a handshake's attempts, unlike the client's port, which a NAT in front of the node can change.
HANDSHAKE_KEY = f"{CLIENT} . {SERVICE} . tcp ackseq"
#: These two keys match a SYN to its reply. The reply acknowledges the SYN's sequence number plus
#: one, and nftables can't subtract, so the keys use only the upper 16 bits of the sequence and
#: acknowledgment numbers. These bits are equal in all but one of every 65,536 handshakes.
SYN_KEY = f"{CLIENT} . {SERVICE} . @th,32,16"
SYN_REPLY_KEY = f"{CLIENT} . {SERVICE} . @th,64,16"
#: Flags a client whose handshake needs extra state in the sets, such as a count of refusals. To
#: keep the common case fast, the ``forget`` chain, which cleans up that state, runs only for
#: flagged clients.
FLAG_CLIENT = f"update @clients {{ {CLIENT} . {CLIENT} }}"

# Static sets and maps.

#: Slot numbers. A handshake gets up to five retries, and each can go to a different alternate.
SLOTS = range(5)
NODE_IPS = "node-ips"
#: Holds ``(cluster IP, endpoint IP)`` for each endpoint that is out of use because its node is
#: considered dead. Only the CLI reads this set; no rule uses it.
EJECTED = "ejected"
#: An empty set that exists only at the ``full`` level. It lets the CLI tell ``full`` from
#: ``eject``, which has the same rules.
FULL_MARKER = "level-full"
#: Destinations that have a load-balancing algorithm other than ``random``, and no session affinity.
#: After an unanswered SYN, the Service's algorithm normally picks the next endpoint. A non-random
#: algorithm could pick the same one again, so these destinations use an alternate instead.
NOT_RANDOM = "not-random"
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


def _by_destination(name: str, *value: type) -> dict[str, StaticSet]:
    return {name: StaticSet((str, int), value), node_port_set_name(name): StaticSet((int,), value)}


STATIC_SETS: dict[str, StaticSet] = {
    NODE_IPS: StaticSet((str,)),
    **_by_destination("retry-tcp"),
    **_by_destination(NOT_RANDOM),
    **_by_destination(ALTERNATE_PORT, int),
    **{
        name: fields
        for alternate in ALTERNATES
        for name, fields in _by_destination(alternate, str).items()
    },
    **_by_destination("eject-tcp"),
    **_by_destination("eject-udp"),
    EJECTED: StaticSet((str, str)),
    FULL_MARKER: StaticSet((int,)),
}
#: The names of all maps that hold the IPs or ports of alternates.
ALTERNATE_MAPS = frozenset(name for name, fields in STATIC_SETS.items() if fields.value)


def static_sets(level: FailoverLevel) -> list[str]:
    """Return the names of the sets and maps that the agent fills at a level."""
    return [name for name in STATIC_SETS if level >= _min_level(name)]


def _min_level(static_set: str) -> FailoverLevel:
    if static_set == FULL_MARKER:
        return FailoverLevel.FULL
    return FailoverLevel.EJECT if static_set.startswith("eject") else FailoverLevel.RETRY


def destination_rules(name: str, verdict: str, protocol: str = "tcp") -> tuple[str, str]:
    """Return two rules that apply ``verdict`` if a connection's destination is in a static set.

    The first looks up the IP and port in the set ``name``. The second, for connections to a node
    IP, looks up the port in that set's node port counterpart.
    """
    node_port = (
        f"ct original proto-dst @{node_port_set_name(name)} ct original ip daddr @{NODE_IPS}"
    )
    return (
        f'meta l4proto {protocol} {SERVICE} @{name} {verdict} comment "addresses in {name}"',
        f'meta l4proto {protocol} {node_port} {verdict} comment "node ports in {name}"',
    )


# Dynamic sets.


class KeyType(NamedTuple):
    """The key of a dynamic set.

    Attributes:
        words: A description of the fields, for the generated documentation.
        types: The ``typeof`` expression. It only determines the field types, so ``tcp window`` is
            used for any 16-bit number.
    """

    words: str
    types: str


class DynamicSet(NamedTuple):
    """A set that the rules fill as packets traverse them.

    Attributes:
        seconds: The timeout of each element.
        meaning: What the presence of an element means, for the generated documentation.
        size: The maximum number of elements.
    """

    name: str
    key: KeyType
    seconds: float
    meaning: str
    size: int = 65536


_ADDRESS_AND_PORT = "ip daddr . tcp dport"
_ADDRESS = KeyType("endpoint IP", "ip daddr")
_DESTINATION = KeyType("destination", _ADDRESS_AND_PORT)
_CONNECTION = KeyType(
    "client, client port, destination", f"ip saddr . tcp sport . {_ADDRESS_AND_PORT}"
)
_REPLY_TUPLE = KeyType("endpoint, client after SNAT", _CONNECTION.types)
_SYN = KeyType(
    "client, destination, upper 16 sequence bits", f"ip saddr . {_ADDRESS_AND_PORT} . tcp window"
)
#: Timeout for per-handshake state. It must outlast the longest gap between attempts, which is the
#: 16 s that a client older than Linux 6.5 waits before the sixth and last attempt.
HANDSHAKE_SECONDS = 20
#: Timeout for state that only has to last until the client's next SYN. When the rules drop a
#: refusal to force a retry, a client older than Linux 6.5 can take 4 s to retransmit its SYN.
STEERING_SECONDS = 6

CONNECTING = DynamicSet(
    "connecting",
    _CONNECTION,
    HANDSHAKE_SECONDS,
    "The handshake will be retried if the current attempt fails.",
)
#: The timeout covers the 127 s for which Linux keeps trying to connect.
FAST_OPEN = DynamicSet("fast-open", _CONNECTION, 130, "A SYN with data is awaiting a reply.")
REFUSING = DynamicSet(
    "refusing",
    KeyType("destination, endpoint IP", f"{_ADDRESS_AND_PORT} . ip saddr"),
    60,
    "The endpoint's last reply to any client's SYN was a refusal.",
)
#: A destination expires from this set even if it keeps accepting connections. The next accepted
#: connection then adds it again.
ACCEPTING = DynamicSet(
    "accepting", _DESTINATION, 1.5, "An endpoint has just accepted a connection."
)
#: Refreshed whenever the destination is added to ``accepting``, so an element's remaining timeout
#: shows when that last happened.
KNOWN_GOOD = DynamicSet(
    "known-good", _DESTINATION, 600, "An endpoint has recently accepted a connection."
)
_NO_REPLY_SETS = (
    DynamicSet(
        "attempts",
        KeyType("client, sequence number", "ip saddr . tcp sequence"),
        HANDSHAKE_SECONDS,
        "Counts a handshake's retries.",
    ),
    DynamicSet(
        "retried",
        KeyType("client port, upper 16 sequence bits", "tcp sport . tcp window"),
        HANDSHAKE_SECONDS,
        "The handshake has been retried.",
    ),
    DynamicSet(
        "errors", _CONNECTION, HANDSHAKE_SECONDS, "Counts a handshake's dropped ICMP errors."
    ),
    DynamicSet(
        "endpoints",
        KeyType("endpoint", _ADDRESS_AND_PORT),
        60,
        "An attempt to the endpoint got a short conntrack timeout, so its reply may come too late.",
    ),
    # ``replied-late`` is keyed by sequence number alone. A late reply may be addressed to a
    # masqueraded IP and port, and no conntrack entry is left to map them back to the client's.
    # The small size keeps a pod from covering every key, and so marking all destinations as slow.
    DynamicSet(
        "replied-late",
        KeyType("upper 16 sequence bits", "tcp window"),
        STEERING_SECONDS,
        "The handshake got a reply after its conntrack entry had expired.",
        size=256,
    ),
    DynamicSet(
        "slow",
        KeyType("endpoint or destination", _ADDRESS_AND_PORT),
        600,
        "The endpoint or destination replied late, so attempts keep the default conntrack timeout.",
    ),
    # The size is twice the 65,536 possible ports, because expired elements take up space until they
    # are garbage collected.
    DynamicSet(
        "slow-ports",
        KeyType("endpoint port", "tcp dport"),
        600,
        "An endpoint with this port replied late while `slow` was full.",
        size=1 << 17,
    ),
    DynamicSet(
        "timed",
        _CONNECTION,
        0.5,
        "A first attempt to a slow endpoint or destination has just started.",
    ),
)
_REFUSAL_SETS = (
    REFUSING,
    DynamicSet(
        "refused",
        KeyType("destination, client, endpoint IP", f"{_ADDRESS_AND_PORT} . ip saddr . ip daddr"),
        10,
        "The endpoint refused this client, so it isn't chosen as the client's alternate.",
    ),
    DynamicSet(
        "restarted",
        _CONNECTION,
        2,
        "The client reset an ACK from a TIME_WAIT socket, so a nudge won't speed up its next SYN.",
    ),
    DynamicSet(
        "nudged",
        KeyType(
            "client, destination, sequence number", f"ip saddr . {_ADDRESS_AND_PORT} . tcp sequence"
        ),
        HANDSHAKE_SECONDS,
        "Counts a handshake's refusals that were hidden from the client.",
    ),
)
_STEERING_SETS = (
    DynamicSet(
        "clients",
        KeyType("client, client", "ip saddr . ip daddr"),
        HANDSHAKE_SECONDS,
        "One of the client's SYNs failed, is in `timed`, or carried data."
        " The IP is repeated so that rules can also detect hairpin connections.",
    ),
    DynamicSet("masqueraded", _CONNECTION, HANDSHAKE_SECONDS, "The attempt is masqueraded."),
    # The rules never delete elements of ``steer-masqueraded``. The key has no source port, so a
    # concurrent handshake may share an element and still need it.
    DynamicSet(
        "steer-masqueraded", _SYN, STEERING_SECONDS, "The steered retry must be masqueraded."
    ),
    *(
        DynamicSet(f"steer-{slot}", _SYN, STEERING_SECONDS, "The next SYN goes to this slot.")
        for slot in SLOTS
    ),
    *(
        DynamicSet(
            f"tried-{slot}", _CONNECTION, HANDSHAKE_SECONDS, "The handshake has tried this slot."
        )
        for slot in SLOTS
    ),
)

#: The agent works out an element's age from its remaining timeout. In ``unresponsive``, the age is
#: how long the endpoint has kept a client waiting. In ``last-reply``, it is the time since the last
#: recorded reply.
UNRESPONSIVE = DynamicSet("unresponsive", _ADDRESS, 5, "The endpoint has yet to reply to a client.")
LAST_REPLY = DynamicSet("last-reply", _ADDRESS, 600, "The endpoint has replied to a client.")
#: The timeout covers the 15 minutes for which Linux keeps retransmitting data.
SILENT = DynamicSet(
    "silent", _ADDRESS, 930, "The endpoint has been sent data since it last replied."
)
#: The timeout covers the longest gap between two of Linux's retransmissions, which is 120 s.
STALLED = DynamicSet(
    "stalled", _CONNECTION, 130, "The client sent data while the endpoint's ACK was overdue."
)
#: The timeout covers a connection's wait, and the 30 s for which its timer is then shared.
DIRECT_REPLY = DynamicSet("direct-reply", _ADDRESS, 60, "The silent IP sent non-Service traffic.")
RESET_ANSWERED = DynamicSet("reset-answered", _CONNECTION, 3, "The client was still connected.")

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

#: The dynamic sets that each level adds.
DYNAMIC_SETS = {
    FailoverLevel.RETRY: (
        *(CONNECTING, FAST_OPEN, ACCEPTING, KNOWN_GOOD),
        *_NO_REPLY_SETS,
        *_REFUSAL_SETS,
        *_STEERING_SETS,
    ),
    FailoverLevel.EJECT: (
        UNRESPONSIVE,
        LAST_REPLY,
        DynamicSet(
            "just-replied",
            _ADDRESS,
            0.2,
            "The endpoint just replied, so tracking skips it to save writes.",
        ),
        DynamicSet(
            "replying",
            KeyType("destination", "ip daddr . udp dport"),
            600,
            "The UDP destination is known to send replies.",
        ),
        SILENT,
        DynamicSet("ack-pending", _ADDRESS, 1, "The silent endpoint's ACK isn't overdue yet."),
        STALLED,
        DynamicSet("resetting", _CONNECTION, 3, "The client's next packet gets an RST."),
        DynamicSet("reset-entries", _REPLY_TUPLE, 3, "The conntrack entry is being reset."),
        RESET_ANSWERED,
        DIRECT_REPLY,
    ),
}


def overflow_counter(name: str) -> str:
    """Return the name of the counter of packets that found the set ``name`` full."""
    return f"{name}-full"


def overflow_rule(name: str, match: str = "") -> str:
    """Return a rule that counts the packets that satisfy ``match`` as overflows of a set.

    Place it after a rule that adds to the set and leaves the chain. Only look the key up again if
    no rule deletes from the set, because another CPU can do that between any two rules.
    """
    return f'{match} counter name "{overflow_counter(name)}" comment "{name} is full"'.lstrip()


def declarations(level: FailoverLevel) -> list[str]:
    """Return a one-line nft(8) declaration for each set and map that exists at a failover level."""
    dynamic = [
        dynamic_set
        for min_level, added in DYNAMIC_SETS.items()
        if min_level <= level
        for dynamic_set in added
    ]
    return [*map(_declare_static, static_sets(level)), *map(_declare_dynamic, dynamic)]


def _declare_static(name: str) -> str:
    expressions = {str: "ip daddr", int: "udp dport" if "udp" in name else "tcp dport"}
    key, value = (" . ".join(expressions[field] for field in part) for part in STATIC_SETS[name])
    if value:
        return f"map {name} {{ typeof {key} : {value}; }}"
    return f"set {name} {{ typeof {key}; }}"


def _declare_dynamic(declaration: DynamicSet) -> str:
    timeout = f"timeout {round(declaration.seconds * 1000)}ms"
    options = f"flags dynamic, timeout; {timeout}; size {declaration.size};"
    return f"set {declaration.name} {{ typeof {declaration.key.types}; {options} }}"
