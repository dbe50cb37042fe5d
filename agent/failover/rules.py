"""The chains and sets of the table ``onenth-failover``. They depend on no Service.

**Retry.** The rules of a Service select an endpoint for the first packet of a conntrack entry. So a
retransmitted SYN selects again if the entry has ended before. An unanswered entry gets a timeout of
one second. A refusal ends the entry anyway, and is dropped so that the client retransmits.

**Safety.** Only SYNs without data are retried, so no endpoint receives data twice. Each attempt
passes all rules of the Service. A rule stops at a statement that cannot add to a full set, and the
packet is then treated as without this table. The number of attempts has a limit, so an endpoint
that needs more than a second is reachable even if no set can remember it.

**Ejection.** The rules only record which addresses owe an answer, and when each one last answered.

Each rule has a comment, which identifies it however nft prints the rest.

All sets use ``typeof`` and name a protocol, because nft 1.0.6 crashes on other declarations of nft
1.1.3. docs/failover.md has the design for users.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.failover.probe_rules import probe_chains
from agent.nft.chain import NftChain, commented
from agent.state.model import FAILOVER_TABLE, FailoverLevel, Family

if TYPE_CHECKING:
    from collections.abc import Mapping

RETRIES_COUNTER = "retries"
#: Sequence number of the SYN-ACK that makes the client of a dead endpoint send a packet.
WAKE_SEQUENCE = 0x6F6E656E

#: Sets that the agent fills, with the types of their keys: ``str`` is an address, ``int`` a port.
NODE_IPS = "node-ips"
EJECTED = "ejected"  # cluster IP and endpoint. No rule uses it: it informs the commands
STATIC_SETS: dict[str, tuple[type, ...]] = {
    NODE_IPS: (str,),
    "retry-tcp": (str, int),
    "retry-tcp-node-ports": (int,),
    "eject-tcp": (str, int),
    "eject-tcp-node-ports": (int,),
    "eject-udp": (str, int),
    "eject-udp-node-ports": (int,),
    EJECTED: (str, str),
}


class DynamicSet(NamedTuple):
    """A set that rules fill. ``key`` is an expression for IPv4, and elements expire."""

    name: str
    key: str
    seconds: float
    size: int = 65536


_CONNECTION = "ip saddr . tcp sport . ip daddr . tcp dport"
_ADDRESS_AND_PORT = "ip daddr . tcp dport"
#: Before Linux 6.5, a client waits 16 s before its sixth attempt.
_CONNECT_SECONDS = 20
#: Connects that get a further attempt if the present one fails.
CONNECTING = DynamicSet("connecting", _CONNECTION, _CONNECT_SECONDS)
#: Endpoints that have refused a connect. No rule matches it: it informs ``onenth top``.
REFUSING = DynamicSet("refusing", _ADDRESS_AND_PORT, 10, size=1024)
#: Unanswered connects whose SYN had data. Linux retransmits a SYN for up to 127 s.
FAST_OPEN = DynamicSet("fast-open", _CONNECTION, 130)
_RETRY_SETS = (
    REFUSING,
    FAST_OPEN,
    CONNECTING,
    DynamicSet("attempts", "ip saddr . tcp sequence", _CONNECT_SECONDS),
    DynamicSet("refusals", _CONNECTION, _CONNECT_SECONDS),
    DynamicSet("accepting", _ADDRESS_AND_PORT, 1.5),  # Service ports that accepted a connection
    DynamicSet("endpoints", _ADDRESS_AND_PORT, 60),  # that were selected
    DynamicSet("slow", _ADDRESS_AND_PORT, 600),  # endpoints that answered after the timeout
    DynamicSet("timed", _CONNECTION, 0.5),  # first attempts at slow endpoints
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

#: The base chains behind DNAT, which have the same rules.
_ENTRY_CHAINS = ("prerouting", "output")
_SHORT_TIMEOUT = 'ct timeout set "handshake"'
#: Retransmissions that get the short timeout. The next one is the last attempt.
_SHORT_RETRANSMISSIONS = 4
#: Refusals that are dropped if no endpoint accepts. Clients retransmit after each second.
_DROPPED_REFUSALS = 2
#: The sizes that a TCP header can have. That of a SYN from Linux is the first.
_TCP_HEADER_WORDS = (10, *range(5, 10), *range(11, 16))
#: nft's names of the states of TCP, where those of the sysctls differ.
_STATE_NAMES = {"max_retrans": "retrans", "unacknowledged": "unack"}
_STATES = (
    *("syn_sent", "syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait"),
    *("close", *_STATE_NAMES),
)


def set_of(level: FailoverLevel, protocol: str, *, node_port: bool = False) -> str:
    """Return the name of the set with the destinations that have a level."""
    return f"{level}-{protocol}-node-ports" if node_port else f"{level}-{protocol}"


def table_name(family: Family) -> str:
    """Return the table as nft names it, such as ``ip6 onenth-failover``."""
    return f"{family.nft_name} {FAILOVER_TABLE}"


def static_sets(level: FailoverLevel) -> list[str]:
    """Return the names of the sets that the agent fills at a level."""
    has_ejection = level is FailoverLevel.EJECT
    return [name for name in STATIC_SETS if has_ejection or not name.startswith("eject")]


def chains(family: Family, level: FailoverLevel) -> dict[str, NftChain]:
    """Return the chains of the level ``retry`` or ``eject``, by name."""
    builder = _ChainBuilder(family)
    by_name = builder.retry_chains()
    connected = "ct status assured accept"
    if level is FailoverLevel.EJECT:
        builder.add_sensor(by_name)
        by_name |= builder.reset_chains()
        by_name |= probe_chains()
        # The sensor needs all answers, and all datagrams.
        connected = f"ct direction original meta l4proto tcp {connected}"
    for name in _ENTRY_CHAINS:  # most packets end at this rule
        _prepend(by_name, name, commented(connected, "connected"))
    return by_name


def replace_table(family: Family, level: FailoverLevel, timeouts: Mapping[str, int]) -> str:
    """Return the input of ``nft --file`` that replaces the table by one with empty sets.

    Args:
        family: the IP family.
        level: ``retry`` or ``eject``.
        timeouts: conntrack's timeouts for TCP, by the names of the sysctls. A policy that lacks
            one has the kernel's default instead of the node's value.
    """
    table = table_name(family)
    lines = [_timeout_policy(family, timeouts), f"counter {RETRIES_COUNTER} {{ }}"]
    lines += [_declare_static(family, name) for name in static_sets(level)]
    dynamic = _RETRY_SETS + _EJECT_SETS if level is FailoverLevel.EJECT else _RETRY_SETS
    lines += [_declare_dynamic(family, declaration) for declaration in dynamic]
    for name, chain in chains(family, level).items():
        lines.append(f"chain {name} {{")
        if chain.hook:
            lines.append(f"  {chain.hook};")
        lines += [f"  {rule}" for rule in chain.rules]
        lines.append("}")
    body = "".join(f"  {line}\n" for line in lines)
    return f"add table {table}\ndelete table {table}\ntable {table} {{\n{body}}}\n"


def _timeout_policy(family: Family, timeouts: Mapping[str, int]) -> str:
    seconds = {**timeouts, "syn_sent": 1}
    policy = ", ".join(
        f"{_STATE_NAMES.get(state, state)}: {seconds[state]}"
        for state in _STATES
        if state in seconds
    )
    ip = family.nft_name
    return f"ct timeout handshake {{ protocol tcp; l3proto {ip}; policy = {{ {policy} }}; }}"


def _declare_static(family: Family, name: str) -> str:
    address = f"{family.nft_name} daddr"
    port = "udp dport" if "udp" in name else "tcp dport"
    key = " . ".join(address if field is str else port for field in STATIC_SETS[name])
    return f"set {name} {{ typeof {key}; }}"


def _declare_dynamic(family: Family, declaration: DynamicSet) -> str:
    key = declaration.key.replace("ip ", f"{family.nft_name} ")
    timeout = f"timeout {round(declaration.seconds * 1000)}ms"
    options = f"flags dynamic, timeout; {timeout}; size {declaration.size};"
    return f"set {declaration.name} {{ typeof {key}; {options} }}"


def _first(count: int) -> str:
    """Return the statement with which an element of a set matches only so many times."""
    return f"limit rate 1/hour burst {count} packets"


def _prepend(by_name: dict[str, NftChain], name: str, *rules: str) -> None:
    chain = by_name[name]
    by_name[name] = NftChain((*rules, *chain.rules), chain.hook)


def _append(by_name: dict[str, NftChain], name: str, *rules: str) -> None:
    chain = by_name[name]
    by_name[name] = NftChain((*chain.rules, *rules), chain.hook)


class _ChainBuilder:
    """Writes the rules of one family. Most keys are fields of the conntrack entry."""

    def __init__(self, family: Family) -> None:
        self._family = family
        self._ip = ip = family.nft_name
        self._icmp = "icmp" if family is Family.V4 else "ipv6-icmp"
        self._service = f"ct original {ip} daddr . ct original proto-dst"
        self._connection = f"ct original {ip} saddr . ct original proto-src . {self._service}"
        self._endpoint_ip = f"ct reply {ip} saddr"
        self._is_late = (
            "ct state invalid tcp flags & (syn | ack | rst) == syn | ack"
            f" {ip} saddr . tcp sport @endpoints"
        )

    def retry_chains(self) -> dict[str, NftChain]:
        """Return the chains of the level ``retry``. They run directly after DNAT."""
        source = f"{self._ip} saddr . tcp sport"
        entry = (
            commented("ct status dnat goto translated", "connections to endpoints"),
            commented(
                f"{self._is_late} update @slow {{ {source} }}",
                "the endpoint answered after the entry had expired",
            ),
        )
        translated = (
            commented("ct direction reply goto reply", "packets for the client"),
            commented(
                "tcp flags & (syn | ack | rst) == syn ct status & confirmed == 0 goto connect",
                "an endpoint was selected for this SYN",
            ),
        )
        with_data = commented(
            f"meta l4proto tcp update @{FAST_OPEN.name} {{ {self._connection} }}",
            "a SYN with data: the agent must not delete its entry",
        )
        return {
            "prerouting": NftChain(entry, hook="type filter hook prerouting priority -99"),
            "output": NftChain(entry, hook="type filter hook output priority -99"),
            "translated": NftChain(translated),
            "connect": NftChain(self._select(FailoverLevel.RETRY, "tcp", "goto syn")),
            "syn": NftChain((*self._without_data("goto attempt"), with_data)),
            **self._attempt_chains(),
            **self._reply_chains(),
        }

    def _select(self, level: FailoverLevel, protocol: str, verdict: str) -> tuple[str, ...]:
        """Return the rules that give a verdict for the destinations with a level."""
        addresses = set_of(level, protocol)
        node_ports = set_of(level, protocol, node_port=True)
        node = f"ct original {self._ip} daddr @{NODE_IPS}"
        return (
            commented(
                f"meta l4proto {protocol} {self._service} @{addresses} {verdict}",
                f"Service addresses with {level}",
            ),
            commented(
                f"meta l4proto {protocol} ct original proto-dst @{node_ports} {node} {verdict}",
                f"node ports with {level}",
            ),
        )

    def _without_data(self, verdict: str) -> tuple[str, ...]:
        """Return the rules for SYNs without data. One of TCP Fast Open stays with its endpoint.

        nft 1.0.6 cannot list a set of both lengths. That of IPv4 includes the IP header.
        """
        ip_header = 20 if self._family is Family.V4 else 0
        return tuple(
            commented(
                f"tcp doff {words} {self._ip} length {ip_header + 4 * words} {verdict}",
                "a SYN without data",
            )
            for words in _TCP_HEADER_WORDS
        )

    def _attempt_chains(self) -> dict[str, NftChain]:
        connection = self._connection
        endpoint = f"{self._ip} daddr . tcp dport"
        attempts = f"{self._ip} saddr . tcp sequence {_first(_SHORT_RETRANSMISSIONS)}"
        counter = f'counter name "{RETRIES_COUNTER}"'
        attempt = (
            commented(
                f"meta l4proto tcp {connection} != @connecting"
                f" add @connecting {{ {connection} }} goto first",
                "first attempt",
            ),
            commented(
                f"meta l4proto tcp {connection} @connecting {counter}"
                f" update @attempts {{ {attempts} }} update @connecting {{ {connection} }}"
                " goto shorten",
                "further attempt",
            ),
            commented("goto finish", "the last attempt gets the usual timeout, and any refusal"),
        )
        shorten = commented(
            f"{endpoint} != @slow update @endpoints {{ {endpoint} }} {_SHORT_TIMEOUT} accept",
            "without an answer, the entry expires before the next attempt",
        )
        timed = commented(
            f"meta l4proto tcp add @timed {{ {connection} }}",
            "measure whether the endpoint is still slow",
        )
        finish = commented(
            f"ct protocol tcp delete @connecting {{ {connection} }}"
            f" delete @refusals {{ {connection} }}",
            "no further attempt follows",
        )
        return {
            "attempt": NftChain(attempt),
            "first": NftChain((shorten, timed)),
            "shorten": NftChain((shorten,)),
            "finish": NftChain((finish,)),
        }

    def _reply_chains(self) -> dict[str, NftChain]:
        is_connecting = f"{self._connection} @connecting"
        unreachable = "icmpv6 type destination-unreachable"
        if self._family is Family.V4:
            unreachable = "icmp type destination-unreachable icmp code != 4"  # not: path MTU
        reply = (
            commented("tcp flags & (syn | rst) != 0 goto handshake", "answers to a SYN"),
            commented(f"{unreachable} goto unreachable", "errors of the network"),
        )
        handshake = (
            commented(
                f"meta l4proto tcp {self._connection} != @connecting"
                f" delete @{FAST_OPEN.name} {{ {self._connection} }} return",
                "not retried",
            ),
            commented("tcp flags & rst == rst ct status dying goto refusal", "refused"),
            commented("tcp flags & rst == 0 jump finish", "accepted"),
            commented(
                f"tcp flags & rst == 0 {self._connection} @timed"
                f" delete @slow {{ {self._endpoint_ip} . ct reply proto-src }}",
                "a fast answer: the late one was lost or forged",
            ),
            commented(f"tcp flags & rst == 0 update @accepting {{ {self._service} }}", "it works"),
        )
        errors = (
            commented("ct status confirmed ct expiration > 1s return", "the endpoint would stay"),
            commented(f"ct protocol tcp {is_connecting} goto refusal", "as a refusal"),
        )
        refusals = f"{self._connection} {_first(_DROPPED_REFUSALS)}"
        endpoint = f"{self._endpoint_ip} . ct reply proto-src"
        refusal = (
            commented(
                f"ct protocol tcp update @{REFUSING.name} {{ {endpoint} }}", "for onenth top"
            ),
            commented(
                f"ct protocol tcp update @refusals {{ {refusals} }} drop", "the first refusals"
            ),
            commented(
                f"ct protocol tcp {self._service} @accepting drop", "another endpoint accepts"
            ),
            commented("goto finish", "the client gets the refusal"),
        )
        return {
            "reply": NftChain(reply),
            "handshake": NftChain(handshake),
            "unreachable": NftChain(errors),
            "refusal": NftChain(refusal),
        }

    def add_sensor(self, by_name: dict[str, NftChain]) -> None:
        """Add the rules that record silent addresses to the chains of the level ``retry``."""
        address = self._endpoint_ip
        is_answer = f"meta l4proto != {self._icmp} {address} != @heard"
        _prepend(by_name, "reply", commented(f"{is_answer} jump answer", "the endpoint answers"))
        _prepend(by_name, "connect", *self._select(FailoverLevel.EJECT, "tcp", "jump expect"))
        datagram = f"meta l4proto udp {address} != @heard {self._service} @replying goto datagram"
        _append(by_name, "translated", commented(datagram, "UDP, unless it is one-way"))
        # An endpoint can be slower than any probe.
        late = f"{self._is_late} update @{ANSWERED.name} {{ {self._ip} saddr }}"
        for name in _ENTRY_CHAINS:
            _append(by_name, name, commented(late, "a late answer is an answer"))
        by_name["datagram"] = NftChain(self._select(FailoverLevel.EJECT, "udp", "goto expect"))
        expect = commented(
            f"{address} != @heard add @{SILENT.name} {{ {address} }}", "owes an answer"
        )
        by_name["expect"] = NftChain((expect,))
        answer = (
            commented(f"delete @{SILENT.name} {{ {address} }}", "owes no answer"),
            commented(f"update @{ANSWERED.name} {{ {address} }}", "time of the last answer"),
            commented(f"add @heard {{ {address} }}", "skip the next answers"),
            commented(f"meta l4proto udp update @replying {{ {self._service} }}", "not one-way"),
            commented(
                f"{address} != @probed add @{DUE.name} {{ {address} }} add @probed {{ {address} }}",
                "the agent checks that it answers probes",
            ),
        )
        by_name["answer"] = NftChain(answer)

    def reset_chains(self) -> dict[str, NftChain]:
        """Return the chains that answer a woken client with an RST.

        They run between conntrack and DNAT. The three packets belong to no tracked connection, and
        a firewall would drop them as invalid. A new connection from the same port is not affected.
        """
        source = f"{self._ip} saddr . tcp sport"
        destination = f"{self._ip} daddr . tcp dport"
        reject = commented(
            f"tcp flags == ack {source} . {destination} @woken reject with tcp reset",
            "the endpoint of this connection is dead",
        )
        wake = commented(
            f"tcp flags == syn | ack tcp sequence {WAKE_SEQUENCE}"
            f" notrack update @woken {{ {destination} . {source} }}",
            "the agent wakes a client",
        )
        reset = commented(
            f"tcp flags & rst == rst {destination} . {source} @woken notrack", "the client's RST"
        )
        tracked = commented("ct state established accept", "a tracked connection")
        return {
            "reset-prerouting": NftChain(
                (tracked, reject), hook="type filter hook prerouting priority -199"
            ),
            "reset-output": NftChain(
                (tracked, wake, reject, reset), hook="type filter hook output priority -199"
            ),
        }
