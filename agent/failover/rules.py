"""Generate the ``onenth-failover`` nftables table, which makes clients retry failed handshakes.

The Service rules, which live in another table, select an endpoint for the first packet of each
conntrack entry. If the entry is gone when the client retransmits its SYN, an endpoint is selected
again. Each SYN that gets an endpoint is an *attempt*, and every attempt after a handshake's first
is a *retry*. This table brings about a retry in two cases:

- **No reply.** The conntrack entry gets a one-second timeout, so it expires before the client
  retransmits. If a SYN-ACK arrives after that, it is *late*: the endpoint is marked as *slow*, and
  attempts to it keep the default timeout.
- **A refusal** (an RST in reply to the SYN). Conntrack itself destroys the entry. The RST is
  rewritten into a *nudge*: an ACK with a wrong acknowledgment number, which makes Linux retransmit
  its SYN after about 10 ms. A nudge works only once per handshake, so the retry should avoid the
  endpoint that just refused. The retry is therefore *steered* (DNATed directly) to an *alternate*,
  one of up to five endpoints that the agent lists for the destination. A *good* alternate is one
  that isn't known to be refusing connections. See ``steering_rules``.

A *destination* is the Service IP and port that the client connects to. The rules are the same
whatever Services exist; all per-Service data is in the sets that ``sets`` describes.
If the *failover level* setting (``none``, ``retry``, ``eject`` or ``full``) is at least ``eject``,
``eject_rules`` adds rules for detecting dead nodes and for resetting connections.

**Safety.** Only SYNs without a payload are retried, so data is never delivered twice. If a set is
full, the rule that adds to it stops matching, and the packet is treated as if this table didn't
exist. A handshake's sixth and last attempt keeps the default timeout, so even a slow endpoint is
always reachable.

Rules are written for IPv4 and converted for IPv6. Each has a comment, which identifies it no matter
how nft prints the rest. ``@th,32,16`` and ``@th,64,16`` are the upper 16 bits of the sequence and
acknowledgment numbers. The rules use these bits to pair a SYN with its reply.
docs/contributing/failover-rules.md follows two handshakes through the chains.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from agent.failover import eject_rules, sets, steering_rules
from agent.failover.features import Feature
from agent.failover.sets import CLIENT, CONNECTION, ENDPOINT, FLAG_CLIENT, HANDSHAKE_KEY, SERVICE
from agent.nft.chain import NftChain, commented
from agent.state.model import FAILOVER_TABLE, FailoverLevel, Family

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

#: Names of the nftables counters for retries, and for handshakes that succeeded after a retry.
RETRIES_COUNTER = "retries"
RECOVERED_COUNTER = "recovered"
#: The deliberately wrong acknowledgment number in a nudge ("nudg" in ASCII).
NUDGE_ACK_NUMBER = 0x6E756467

_IS_SYN = "tcp flags & (syn | ack | rst) == syn"
#: Only for retransmitted SYNs, because a first SYN could only match another handshake's reply.
_MARK_SLOW_DESTINATION = commented(
    f"{_IS_SYN} @th,32,16 @replied-late update @slow {{ {SERVICE} }}",
    "this handshake got a late reply, so mark its destination as slow",
)
#: Maps the name of each conntrack timeout policy to its SYN_SENT timeout, in seconds.
_SYN_TIMEOUTS = {"handshake": 1, "patient-handshake": 2}
#: How many retries get a shortened timeout. The retry after those is the last attempt.
_MAX_SHORT_RETRIES = 4
#: Maximum refusals per handshake to hide from the client. The first becomes a nudge, and the second
#: is dropped.
_MAX_HIDDEN_REFUSALS = 2
#: Maximum ICMP errors to drop per handshake. The limit doesn't apply while the destination is
#: accepting other connections, because a retry can then still reach a working endpoint.
_MAX_DROPPED_ERRORS = 2
#: The "destination unreachable" codes that routers send when a pod or node is gone. Firewalls and
#: NetworkPolicies use others, such as "port unreachable" and "administratively prohibited", which
#: must reach the client.
_UNREACHABLE_CODES = {
    # RFC 1812, 5.2.7.1: network or host unreachable (0, 1), unknown (6, 7), or unreachable for this
    # type of service (11, 12); source host isolated (8).
    Family.V4: ("icmp", (0, 1, 6, 7, 8, 11, 12)),
    # RFC 4443, 3.1: no route (0), address unreachable (3), reject route (6).
    Family.V6: ("icmpv6", (0, 3, 6)),
}
#: The minimum TTL for a SYN to be retried. A SYN with a lower TTL, such as traceroute's, can expire
#: on the way to a healthy endpoint. If any other SYN expires, we assume a routing loop.
_MIN_TTL = 16
#: All possible TCP header lengths, in 32-bit words. The length of a Linux SYN is tried first.
_TCP_HEADER_WORDS = (10, *range(5, 10), *range(11, 16))
#: Maps a TCP state's name in the conntrack sysctls to its name in nft, where the two differ.
_STATE_NAMES = {"max_retrans": "retrans", "unacknowledged": "unack"}
_STATES = (
    *("syn_sent", "syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait"),
    *("close", *_STATE_NAMES),
)


def table_name(family: Family) -> str:
    """Return the table as nft names it, such as ``ip6 onenth-failover``."""
    return f"{family.nft_name} {FAILOVER_TABLE}"


def chains(
    family: Family,
    level: FailoverLevel,
    masquerade_bit: int = 14,
    *,
    missing: Collection[Feature] = (),
) -> dict[str, NftChain]:
    """Return the table's chains, keyed by name. See ``replace_table`` for the arguments.

    Rules that would need a ``missing`` feature are simplified but keep their comments.
    """
    by_name = {
        **_entry_chains(level),
        **_syn_chains(family),
        **_timeout_chains(has_timeouts=Feature.TIMEOUTS not in missing),
        **_reply_chains(family),
        **_refusal_chains(),
        **steering_rules.chains(masquerade_bit),
    }
    if level >= FailoverLevel.EJECT:
        by_name = eject_rules.add_ejection_chains(
            by_name, family, has_reject=Feature.REJECT not in missing
        )
    return {
        name: NftChain(tuple(_convert_to_family(rule, family) for rule in chain.rules), chain.hook)
        for name, chain in by_name.items()
    }


def _entry_chains(level: FailoverLevel) -> dict[str, NftChain]:
    """Return the base chains, which run before and after DNAT, and the chains they dispatch to."""
    connected = "ct status assured accept"
    if level >= FailoverLevel.EJECT:  # dead node detection must see all replies and UDP requests
        connected = f"ct direction original meta l4proto tcp {connected}"
    # Sees every packet right after DNAT. Only DNATed connections are processed further.
    entry = (
        commented(connected, "skip established connections"),  # most packets end at this rule
        commented("ct status dnat goto translated", "DNATed connections"),
        # Drop the RST that a client sends in response to a nudge. The DNAT match above misses this
        # RST, because the refusal has already destroyed the conntrack entry.
        commented(
            f"tcp flags & rst == rst tcp sequence {NUDGE_ACK_NUMBER} drop",
            "client's RST in response to a nudge",
        ),
    )
    # Runs right after conntrack, before a firewall can drop the packet as invalid.
    early = commented(
        "ct state invalid tcp flags & (syn | ack | rst) == syn | ack"
        " ip saddr . tcp sport @endpoints goto late",
        "SYN-ACK arrived after its conntrack entry expired",
    )

    # Handles DNATed connections. Dispatches replies, SYNs that create a conntrack entry, and RSTs
    # that the client sends during the handshake.
    translated = (
        commented("ct direction reply goto reply", "packets for the client"),
        commented(
            f"{_IS_SYN} ct status & confirmed == 0 goto connect",
            "SYN with a newly selected endpoint",
        ),
        _MARK_SLOW_DESTINATION,
        commented(
            f"tcp flags & rst == rst tcp sequence != {NUDGE_ACK_NUMBER} {CONNECTION} @connecting"
            " goto restart",
            "the client resets the ACK of a socket in TIME_WAIT",
        ),
    )

    # Handles a SYN-ACK whose conntrack entry has expired, and marks the endpoint as slow. Without
    # the entry, we can't tell which destination the client connected to. The chain therefore adds
    # the handshake to ``replied-late``, so that the client's next SYN marks the destination.
    late = (
        commented("jump mark-slow", "exempt the endpoint from short timeouts"),
        commented("meta l4proto tcp update @replied-late { @th,64,16 }", "record the late reply"),
        # Without its conntrack entry, the SYN-ACK keeps the endpoint's source IP. The client
        # wouldn't recognize it and would send an RST, aborting any retry to the same endpoint.
        commented("tcp dport . @th,64,16 @retried drop", "superseded by a retry"),
    )
    mark_slow = (
        commented("update @slow { ip saddr . tcp sport } return", "mark the endpoint as slow"),
        sets.overflow_rule("slow", "update @slow-ports { tcp sport }"),
    )
    return {
        "early-prerouting": NftChain((early,), hook="type filter hook prerouting priority -199"),
        "early-output": NftChain((early,), hook="type filter hook output priority -199"),
        "prerouting": NftChain(entry, hook="type filter hook prerouting priority -99"),
        "output": NftChain(entry, hook="type filter hook output priority -99"),
        "translated": NftChain(translated),
        "late": NftChain(late),
        "mark-slow": NftChain(mark_slow),
    }


def _syn_chains(family: Family) -> dict[str, NftChain]:
    """Return the chains that classify a SYN as a first attempt, a retry, or not retryable."""
    # Handles a SYN that creates a conntrack entry. Selects destinations with retries enabled.
    connect = sets.destination_rules("retry-tcp", "goto syn")
    # IPv4's length field includes the IP header, whereas IPv6's doesn't.
    ip_header = 20 if family is Family.V4 else 0
    # Selects SYNs without a payload, by comparing the TCP header length with the packet length.
    # There is one rule per header length, because nft 1.0.6 can't list a set of ``tcp doff . ip
    # length`` pairs.
    syn = (
        *(
            commented(f"tcp doff {words} ip length {ip_header + 4 * words} goto attempt", "no data")
            for words in _TCP_HEADER_WORDS
        ),
        commented(
            f"meta l4proto tcp update @fast-open {{ {CONNECTION} }} {FLAG_CLIENT}",
            "a SYN with data is never retried, so the agent must keep its conntrack entry",
        ),
    )
    ttl = "ttl" if family is Family.V4 else "hoplimit"
    # Handles a SYN without a payload, which is a retry if it is already in the ``connecting`` set.
    attempt = (
        commented("jump masquerading", "masquerade all attempts alike"),
        commented(f"ip {ttl} < {_MIN_TTL} accept", "traceroute is not retried"),
        commented(f"meta l4proto tcp {CONNECTION} @connecting goto retry-attempt", "retry attempt"),
        commented(f"meta l4proto tcp add @connecting {{ {CONNECTION} }} goto first", "not a retry"),
        sets.overflow_rule("connecting"),
    )
    return {"connect": NftChain(connect), "syn": NftChain(syn), "attempt": NftChain(attempt)}


def _timeout_chains(*, has_timeouts: bool) -> dict[str, NftChain]:
    """Return the chains that count a handshake's attempts and shorten their conntrack timeouts."""

    def expire_with(policy: str) -> NftChain:
        record = "update @endpoints { ip daddr . tcp dport }"
        rule = f'{record} ct timeout set "{policy}" goto expiring' if has_timeouts else "accept"
        return NftChain((commented(rule, "shorten the timeout"), sets.overflow_rule("endpoints")))

    is_fast = f"ip daddr . tcp dport != @slow {SERVICE} != @slow tcp dport != @slow-ports"
    one_second = commented(f"{is_fast} goto expire-handshake", "expire before the next SYN")

    # A first attempt gets the one-second timeout, unless its endpoint or destination is slow.
    first = (
        one_second,
        sets.overflow_rule("slow", "tcp dport @slow-ports"),
        commented(
            f"meta l4proto tcp add @timed {{ {CONNECTION} }} {FLAG_CLIENT}",
            "measure whether replies are still slow",
        ),
    )

    # Counts a retry. The fifth retry is the last, and keeps the default timeout.
    retry = (
        _MARK_SLOW_DESTINATION,
        commented(
            f'counter name "{RETRIES_COUNTER}" update @retried {{ tcp sport . @th,32,16 }}'
            f" {FLAG_CLIENT}",
            "count the retry, which supersedes earlier attempts",
        ),
        commented(
            f"update @attempts {{ ip saddr . tcp sequence {_match_first(_MAX_SHORT_RETRIES)} }}"
            f" update @connecting {{ {CONNECTION} }} goto shorten",
            "more attempts can follow",
        ),
        sets.overflow_rule("attempts", "ip saddr . tcp sequence != @attempts"),
        commented(
            f"meta l4proto tcp delete @connecting {{ {CONNECTION} }}",
            "last attempt: keep the default timeout and let any reply through",
        ),
    )

    # Sets the conntrack timeout for every retry but the last: one second, or two if the destination
    # hasn't accepted a connection recently and so might just be slow. Endpoints and destinations
    # already marked as slow keep the default timeout.
    shorten = (
        commented(
            f"{is_fast} {SERVICE} != @known-good goto expire-patient-handshake",
            "no recent success at this destination, so allow two seconds",
        ),
        one_second,
    )
    return {
        "first": NftChain(first),
        "retry-attempt": NftChain(retry),
        "shorten": NftChain(shorten),
        **{f"expire-{policy}": expire_with(policy) for policy in _SYN_TIMEOUTS},
    }


def _reply_chains(family: Family) -> dict[str, NftChain]:
    """Return the chains that handle replies to a SYN: SYN-ACKs, RSTs and ICMP errors."""
    icmp, _ = _UNREACHABLE_CODES[family]
    # Handles packets in the reply direction, and selects those that could be a reply to a SYN.
    reply = (
        commented("tcp flags & (syn | rst) != 0 goto handshake", "SYN-ACK or RST"),
        commented(f"{icmp} type destination-unreachable goto icmp-error", "ICMP errors"),
        # Once a pod's route is withdrawn, a default route can send packets for that pod back where
        # they came from, so they loop until their TTL expires. Code 0 is "expired in transit".
        commented(f"{icmp} type time-exceeded {icmp} code 0 goto routing-loop", "TTL expired"),
    )

    # Handles a SYN-ACK or an RST. An RST is a refusal if it is the connection's first reply, in
    # which case conntrack marks the entry as dying. The rule also requires the ACK flag, which is
    # always set on an RST that replies to a SYN (RFC 9293, 3.10.7).
    handshake = (
        commented("tcp flags & rst == 0 goto accepted", "accepted"),
        commented("tcp flags & ack == ack ct status dying goto refusal", "refused"),
        commented("ct status & confirmed == 0 goto finish", "rejected on this node"),
    )

    # Handles a SYN-ACK, which proves that both the endpoint and the destination work.
    accepted = (
        commented(
            f"meta l4proto tcp delete @refusing {{ {SERVICE} . ip saddr }}"
            f" {SERVICE} != @accepting update @known-good {{ {SERVICE} }}"
            f" add @accepting {{ {SERVICE} }}",
            "the endpoint and its destination work",
        ),
        commented("goto finish", "the client is connected"),
    )
    return {
        "reply": NftChain(reply),
        "handshake": NftChain(handshake),
        "accepted": NftChain(accepted),
        **_icmp_chains(family),
        **_finish_chains(),
    }


def _icmp_chains(family: Family) -> dict[str, NftChain]:
    """Return the chains that hide ICMP routing errors from the client if a retry could succeed."""
    icmp, codes = _UNREACHABLE_CODES[family]
    # Handles "destination unreachable". Only the codes in ``_UNREACHABLE_CODES`` may be dropped.
    icmp_error = (
        *(commented(f"{icmp} code {code} jump unreachable", f"code {code}") for code in codes),
        commented("goto finish", "the client gets the error"),
    )
    routing_loop = (
        commented("jump unreachable", "no route to the endpoint"),
        commented("goto finish", "the client gets the error"),
    )

    # Drops an ICMP routing error so that the client retries, but only if the retry could succeed.
    # The destination must have worked recently, and the conntrack entry must be gone before the
    # next SYN, or that SYN would go to the same endpoint.
    unreachable = (
        commented("ct status confirmed ct expiration > 1s return", "no new endpoint next time"),
        commented(f"ct protocol tcp {CONNECTION} != @connecting return", "not retried"),
        commented("jump record-failure", "record it like a refusal"),
        commented(
            f"ct protocol tcp {SERVICE} @known-good"
            f" update @errors {{ {CONNECTION} {_match_first(_MAX_DROPPED_ERRORS)} }} drop",
            "hide the first errors if the destination worked recently",
        ),
        commented(f"ct protocol tcp {SERVICE} @accepting drop", "another endpoint is up"),
    )
    return {
        "icmp-error": NftChain(icmp_error),
        "routing-loop": NftChain(routing_loop),
        "unreachable": NftChain(unreachable),
    }


def _finish_chains() -> dict[str, NftChain]:
    """Return the chains that clear a handshake's state, since its source port may be reused."""
    # Handles the packet that ends a handshake, successfully or not, and lets it through.
    finish = (
        commented(
            f"ct protocol tcp delete @connecting {{ {CONNECTION} }}"
            f" delete @masqueraded {{ {CONNECTION} }}",
            "the handshake is over",
        ),
        commented("ip daddr . ip daddr @clients jump forget", "clean up any extra state"),
    )

    # Cleans up the extra state of clients flagged in the ``clients`` set. Also counts successful
    # retries. If a slow endpoint or destination has replied quickly, it is no longer marked as
    # slow.
    forget = (
        commented(
            f"tcp flags & syn == syn {CONNECTION} @timed"
            f" delete @slow {{ ip saddr . tcp sport }} delete @slow {{ {SERVICE} }}",
            "fast reply: clear the slow mark",
        ),
        commented(
            "tcp flags & rst == 0 tcp dport . @th,64,16 @retried"
            f' counter name "{RECOVERED_COUNTER}"',
            "a retry succeeded",
        ),
        commented(f"meta l4proto tcp delete @fast-open {{ {CONNECTION} }}", "SYN got a reply"),
        commented(f"ct protocol tcp delete @errors {{ {CONNECTION} }}", "clear the error count"),
        commented(
            f"tcp flags & ack == ack delete @nudged {{ {HANDSHAKE_KEY} }}",
            "clear the refusal count",
        ),
        commented(
            f"tcp flags & rst == 0 delete @refused {{ {SERVICE} . {CLIENT} . {ENDPOINT} }}",
            "the endpoint accepts this client again",
        ),
        *steering_rules.CLEANUP_RULES,
    )
    # An endpoint with an old socket in TIME_WAIT replies to a SYN with a plain ACK, so the client
    # sends an RST and retransmits. Nothing has failed, so treat the next SYN as a first attempt.
    # Steered handshakes are exempt, because starting over could select the failed endpoint again.
    has_no_steering = " ".join(f"{CONNECTION} != @tried-{slot}" for slot in sets.SLOTS)
    restart = (
        commented(
            f"meta l4proto tcp {has_no_steering} update @restarted {{ {CONNECTION} }} goto finish",
            "treat the next SYN as a first attempt",
        ),
    )
    return {"restart": NftChain(restart), "finish": NftChain(finish), "forget": NftChain(forget)}


def _refusal_chains() -> dict[str, NftChain]:
    """Return the chains that turn a refusal into a nudge, drop it, or pass it to the client."""
    count = f"@nudged {{ {HANDSHAKE_KEY} {_match_first(_MAX_HIDDEN_REFUSALS)} }}"
    is_first = f"tcp flags & rst == rst {HANDSHAKE_KEY} != @nudged"
    # Records the endpoint that caused a refusal or ICMP routing error, so that steering avoids it.
    record_failure = (
        commented(
            f"ct protocol tcp update @refusing {{ {SERVICE} . {ENDPOINT} }}", "for all clients"
        ),
        commented(
            f"ct protocol tcp {CONNECTION} @connecting {FLAG_CLIENT}"
            f" update @refused {{ {SERVICE} . {CLIENT} . {ENDPOINT} }}",
            "for this client",
        ),
    )

    # Handles a refusal. If there is a good alternate, the ``good-alternate`` chain takes over.
    # Otherwise, only a refusal of the client's very first SYN may become a nudge. A later nudge
    # wouldn't save time: Linux only retransmits early if it hasn't retransmitted the SYN yet.
    refusal = (
        commented("jump record-failure", "record the refusal for steering and diagnostics"),
        commented(f"meta l4proto tcp {CONNECTION} != @connecting goto finish", "not retried"),
        sets.overflow_rule("clients", f"{CLIENT} . {CLIENT} != @clients"),
        commented("jump choose", "look for a good alternate"),
        commented(
            f"tcp dport . @th,64,16 != @retried {CONNECTION} != @restarted"
            f" {SERVICE} @accepting {is_first} jump nudge",
            "no good alternate, but the destination has just accepted a connection",
        ),
        commented("goto finish", "the client gets the refusal"),
    )

    # Handles a refusal for which a good alternate was found. A handshake's first refusal becomes a
    # nudge. The second is dropped if the destination has accepted a connection recently: a nudge
    # works only once, so the client has to wait for its retransmission timer. Any other refusal
    # returns to the ``refusal`` chain.
    good_alternate = (
        steering_rules.RESTORE_SOURCE,
        commented(f"{is_first} jump nudge", "the first refusal"),
        commented(
            f"tcp flags & rst == rst {SERVICE} @known-good update {count} drop",
            "the second refusal: the client tries again after a second",
        ),
    )

    # Rewrites the RST into a nudge. "tcp flags set" does nothing on Linux 7.3, so a raw write
    # clears RST and keeps the other flags. Raw writes don't update the checksum, so the same write
    # compensates for clearing RST (value 4) by raising the window from 0 to 4.
    clear_rst = "tcp window set 0 @th,104,24 set @th,104,24 ^ 0x40004"
    rewrite = f"{clear_rst} tcp ackseq set {NUDGE_ACK_NUMBER}"
    nudge = (
        commented(f"tcp flags & rst == rst add {count} {rewrite} accept", "RST becomes a nudge"),
        sets.overflow_rule("nudged"),
    )
    return {
        "record-failure": NftChain(record_failure),
        "refusal": NftChain(refusal),
        "good-alternate": NftChain(good_alternate),
        "nudge": NftChain(nudge),
    }


def _match_first(count: int) -> str:
    """Return a ``limit`` statement that makes a set element match only its first ``count`` hits."""
    return f"limit rate 1/hour burst {count} packets"


def _convert_to_family(text: str, family: Family) -> str:
    return re.sub(r"\bip\b", family.nft_name, text)


def replace_table(
    family: Family,
    level: FailoverLevel,
    timeouts: Mapping[str, int],
    masquerade_bit: int = 14,
    *,
    missing: Collection[Feature] = (),
) -> str:
    """Return an ``nft --file`` script that creates or replaces the table, with all sets empty.

    Args:
        family: The table's IP family.
        level: The failover level, which must be above ``none``.
        timeouts: The node's TCP conntrack timeouts in seconds, keyed by state as in the sysctl
            names, such as ``close_wait``. They are copied into the timeout policies, where an
            omitted state would get the kernel's built-in default instead of the node's value.
        masquerade_bit: The packet mark bit that the Service rules set to request masquerading.
        missing: The optional features that this kernel doesn't have.
    """
    table = table_name(family)
    policies = [] if Feature.TIMEOUTS in missing else list(_timeout_policies(timeouts))
    declarations = [*policies, *sets.declarations(level)]
    lines = [_convert_to_family(declaration, family) for declaration in declarations]
    counters = (
        RETRIES_COUNTER,
        RECOVERED_COUNTER,
        *map(sets.overflow_counter, sets.ESSENTIAL_SETS),
    )
    lines += [f"counter {name} {{ }}" for name in counters]

    for name, chain in chains(family, level, masquerade_bit, missing=missing).items():
        lines.append(f"chain {name} {{")
        if chain.hook:
            lines.append(f"  {chain.hook};")
        lines += [f"  {rule}" for rule in chain.rules]
        lines.append("}")

    # Adding the table first keeps the deletion from failing if it doesn't exist yet.
    body = "".join(f"  {line}\n" for line in lines)
    return f"add table {table}\ndelete table {table}\ntable {table} {{\n{body}}}\n"


def _timeout_policies(timeouts: Mapping[str, int]) -> Iterator[str]:
    for name, syn_sent in _SYN_TIMEOUTS.items():
        seconds = {**timeouts, "syn_sent": syn_sent}
        policy = ", ".join(
            f"{_STATE_NAMES.get(state, state)}: {seconds[state]}"
            for state in _STATES
            if state in seconds
        )
        yield f"ct timeout {name} {{ protocol tcp; l3proto ip; policy = {{ {policy} }}; }}"
