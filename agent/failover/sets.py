"""The sets and maps of the table ``onenth-failover``, and the keys with which rules look them up.

The agent fills the static ones. Rules fill the dynamic ones, whose elements expire. All text is
written for IPv4, and ``rules.chains`` adapts it to IPv6.

Declarations use ``typeof``, name a protocol and have at most four fields, because nft 1.0.6 cannot
list others.
"""

from __future__ import annotations

from typing import NamedTuple

from agent.state.model import FailoverLevel

#: Addresses as canonical text, and ports.
SetKey = tuple[str | int, ...]
#: The name of a set or map, and the fields of an element. In a map, the last one is the value.
Element = tuple[str, SetKey]

# Keys. Fields of the conntrack entry are the same for all packets of a connection.

CLIENT = "ct original ip saddr"
ENDPOINT = "ct reply ip saddr"
SERVICE = "ct original ip daddr . ct original proto-dst"
CONNECTION = f"{CLIENT} . ct original proto-src . {SERVICE}"
#: A NAT before the node can give each attempt another port, but the sequence number stays. This
#: key identifies a connect in the answers to its SYNs.
CONNECT = f"{CLIENT} . {SERVICE} . tcp ackseq"
#: An answer has that number plus one, and rules cannot subtract. These keys have the upper 16 bits,
#: so they are equal for a SYN and its answer, except for one connect in 65,536.
SYN = f"{CLIENT} . {SERVICE} . @th,32,16"
ANSWER = f"{CLIENT} . {SERVICE} . @th,64,16"

# Static sets and maps.

#: A destination has one spare endpoint for each further attempt of a connect.
SLOTS = range(5)
NODE_IPS = "node-ips"
EJECTED = "ejected"  # cluster IP and endpoint. No rule uses it: it informs the commands
NOT_RANDOM = "not-random"  # destinations with another algorithm, and without session affinity
SPARES = tuple(f"spare-{slot}" for slot in SLOTS)  # from a destination to an endpoint's address
SPARE_PORT = "spare-port"  # from a destination to the port of its spare endpoints


class StaticSet(NamedTuple):
    """The fields of a key, and of the value in a map. ``str`` is an address, ``int`` a port."""

    key: tuple[type, ...]
    value: tuple[type, ...] = ()


def for_node_ports(name: str) -> str:
    """Return the name of the set that has node ports in place of addresses and ports."""
    return f"{name}-node-ports"


def set_of(level: FailoverLevel, protocol: str) -> str:
    """Return the name of the set with the destinations that have a level."""
    return f"{level}-{protocol}"


def _by_destination(name: str, *value: type) -> dict[str, StaticSet]:
    return {name: StaticSet((str, int), value), for_node_ports(name): StaticSet((int,), value)}


STATIC_SETS: dict[str, StaticSet] = {
    NODE_IPS: StaticSet((str,)),
    **_by_destination("retry-tcp"),
    **_by_destination(NOT_RANDOM),
    **_by_destination(SPARE_PORT, int),
    **{name: fields for spare in SPARES for name, fields in _by_destination(spare, str).items()},
    **_by_destination("eject-tcp"),
    **_by_destination("eject-udp"),
    EJECTED: StaticSet((str, str)),
}
#: The maps from which rules translate.
SPARE_MAPS = frozenset(name for name, fields in STATIC_SETS.items() if fields.value)


def static_sets(level: FailoverLevel) -> list[str]:
    """Return the names of the sets and maps that the agent fills at a level."""
    has_ejection = level is FailoverLevel.EJECT
    return [name for name in STATIC_SETS if has_ejection or not name.startswith("eject")]


def for_destinations(name: str, verdict: str, protocol: str = "tcp") -> tuple[str, str]:
    """Return the rules that give a verdict for the addresses and the node ports in a set."""
    node_port = f"ct original proto-dst @{for_node_ports(name)} ct original ip daddr @{NODE_IPS}"
    return (
        f'meta l4proto {protocol} {SERVICE} @{name} {verdict} comment "addresses in {name}"',
        f'meta l4proto {protocol} {node_port} {verdict} comment "node ports in {name}"',
    )


# Dynamic sets.


class DynamicSet(NamedTuple):
    """A set that rules fill. ``key`` has expressions with the types of its fields."""

    name: str
    key: str
    seconds: float
    size: int = 65536


_ADDRESS_AND_PORT = "ip daddr . tcp dport"
_CONNECTION = f"ip saddr . tcp sport . {_ADDRESS_AND_PORT}"
_CONNECT = f"ip saddr . {_ADDRESS_AND_PORT} . tcp sequence"
_SYN = f"ip saddr . {_ADDRESS_AND_PORT} . tcp window"
#: Before Linux 6.5, a client waits 16 s before its sixth attempt.
CONNECT_SECONDS = 20
#: Before Linux 6.5, a client can wait 4 s before the attempt after a dropped refusal.
DETOUR_SECONDS = 6

#: Connects that get a further attempt if the present one fails.
CONNECTING = DynamicSet("connecting", _CONNECTION, CONNECT_SECONDS)
#: Unanswered connects whose SYN had data. Linux retransmits a SYN for up to 127 s.
FAST_OPEN = DynamicSet("fast-open", _CONNECTION, 130)
#: Destinations, each with an endpoint whose last answer to any client was a refusal.
REFUSING = DynamicSet("refusing", f"{_ADDRESS_AND_PORT} . ip saddr", 60)
#: Destinations that have just accepted a connection. An element is not renewed before it expires.
ACCEPTING = DynamicSet("accepting", _ADDRESS_AND_PORT, 1.5)
#: The same for longer. The remaining time of an element shows when it entered ``accepting``.
WORKED = DynamicSet("worked", _ADDRESS_AND_PORT, 600)
_RETRY_SETS = (
    CONNECTING,
    FAST_OPEN,
    REFUSING,
    WORKED,
    ACCEPTING,
    # Attempts without an answer
    DynamicSet("attempts", "ip saddr . tcp sequence", CONNECT_SECONDS),  # counts them
    DynamicSet("repeated", "tcp sport . tcp window", CONNECT_SECONDS),  # connects with several
    DynamicSet("errors", _CONNECTION, CONNECT_SECONDS),  # counts ICMP errors
    DynamicSet("endpoints", _ADDRESS_AND_PORT, 60),  # that were selected
    DynamicSet("slow", _ADDRESS_AND_PORT, 600),  # endpoints that answered after the timeout
    DynamicSet("timed", _CONNECTION, 0.5),  # first attempts at slow endpoints
    # Refusals
    DynamicSet("refused", f"{_ADDRESS_AND_PORT} . ip saddr . ip daddr", 10),  # with the client
    DynamicSet("nudged", _CONNECT, CONNECT_SECONDS),
    DynamicSet("dropped", _CONNECT, CONNECT_SECONDS),
    # Detours. Rules cannot compare two fields, so "clients" has the address of each client twice.
    DynamicSet("clients", "ip saddr . ip daddr", CONNECT_SECONDS),  # with a failed attempt
    DynamicSet("masqueraded", _CONNECTION, CONNECT_SECONDS),
    # No rule deletes these elements, because two connects can share one.
    DynamicSet("masqueraded-detours", _SYN, DETOUR_SECONDS),
    *(DynamicSet(f"detour-{slot}", _SYN, DETOUR_SECONDS) for slot in SLOTS),
    *(DynamicSet(f"tried-{slot}", _CONNECTION, CONNECT_SECONDS) for slot in SLOTS),
)

#: Addresses that owe an answer, since the first packet without one.
SILENT = DynamicSet("silent", "ip daddr", 5, size=1024)
#: Addresses that have answered. The remaining time of an element shows when.
ANSWERED = DynamicSet("answered", "ip daddr", 600)
#: Addresses in use that are due for a routine probe. The size limits the rate of these probes.
DUE = DynamicSet("due", "ip daddr", 2, size=16)
_EJECT_SETS = (
    SILENT,
    ANSWERED,
    DUE,
    DynamicSet("heard", "ip daddr", 0.2),  # limits the writes to the other sets
    DynamicSet("probed", "ip daddr", 60),  # addresses that have been due
    DynamicSet("replying", "ip daddr . udp dport", 600),  # UDP ports that are not one-way
    DynamicSet("woken", _CONNECTION, 3),
)


def declarations(level: FailoverLevel) -> list[str]:
    """Return the declarations of all sets and maps of a level, as nft(8) reads them."""
    dynamic = _RETRY_SETS + _EJECT_SETS if level is FailoverLevel.EJECT else _RETRY_SETS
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
    return f"set {declaration.name} {{ typeof {declaration.key}; {options} }}"
