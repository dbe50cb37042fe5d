"""The nftables rules that help the agent to detect dead endpoints and reset their connections.

They are added to the ``onenth-failover`` table if the ``failover`` setting is ``eject`` or
``full``. The agent then *probes* suspect nodes with pings and TCP connections, and *ejects* the
dead ones (stops using their endpoints). The agent makes all the decisions. The rules only help to
deliver its probes and resets, and track endpoints' replies in these sets:

- ``silent``: Endpoint IPs that were sent TCP data and haven't replied since. For the first second,
  they are also in ``ack-pending``. After that, their ACK is *overdue*.
- ``stalled``: Connections that sent data, usually a retransmission, while an ACK was overdue.
- ``unresponsive``: Endpoint IPs that haven't replied since such data, a SYN or a UDP request.
- ``last-reply``: Endpoint IPs that have replied. An element's remaining timeout shows when.
- ``just-replied``: Endpoint IPs that replied in the last 0.2 s. Tracking is paused for these IPs,
  so that a busy endpoint doesn't cause a set update for every packet.
- ``replying``: UDP Service addresses that have sent replies. The rules only expect UDP replies from
  these addresses, because some protocols, such as syslog, are one-way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.failover.probe_rules import probe_chains
from agent.failover.sets import CONNECTION, ENDPOINT, SERVICE, destination_rules, overflow_rule
from agent.nft.chain import NftChain, commented
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Mapping

#: Magic sequence number of the SYN-ACK that the agent forges to reset a client's connection.
RESET_TRIGGER_SEQUENCE = 0x6F6E656E
_SOURCE = "ip saddr . tcp sport"
_DESTINATION = "ip daddr . tcp dport"
_REPLY_TUPLE = f"{ENDPOINT} . ct reply proto-src . ct reply ip daddr . ct reply proto-dst"
#: Matches an entry that is being reset. A new connection can reuse either tuple right away, so this
#: checks both. A conntrack mark won't do, as firewalls overwrite those.
_IS_BEING_RESET = f"{_REPLY_TUPLE} @reset-entries {CONNECTION} @resetting"
#: The combined size of the largest IPv4 and TCP headers. Any longer packet carries data.
_MAX_HEADER_BYTES = 120


def add_ejection_chains(
    retry_chains: Mapping[str, NftChain], family: Family, *, has_reject: bool
) -> dict[str, NftChain]:
    """Return ``retry_chains`` plus the rules and chains for reply tracking, probes and resets.

    ``retry_chains`` are the table's other chains, which retry failed connection attempts.
    ``has_reject`` says whether the kernel supports the nftables ``reject`` statement.
    """
    icmp = "icmp" if family is Family.V4 else "ipv6-icmp"
    # When a firewall on this node rejects a packet, its RST appears to come from the endpoint. To
    # ignore that RST, require a confirmed conntrack entry. The kernel only confirms an entry once
    # the connection's first packet has passed the firewall.
    is_reply = f"meta l4proto != {icmp} {ENDPOINT} != @just-replied ct status confirmed"
    # Replies aren't recorded while an IP is in ``just-replied``, so update ``last-reply`` as well.
    # Otherwise, a tenant could make a live pod look dead by provoking ICMP errors from it.
    clear_unresponsive = (
        "ip saddr @unresponsive add @just-replied { ip saddr } delete @unresponsive { ip saddr }"
        " delete @silent { ip saddr } update @last-reply { ip saddr }"
    )
    late_reply = "delete @silent { ip saddr } update @last-reply { ip saddr }"
    # Most replies end at this rule, because there is nothing new to record.
    skip_reply = commented(
        f"ct direction reply ct status dnat ct status assured {ENDPOINT} @just-replied accept",
        "skip replies while tracking is paused",
    )
    first_rules = {
        **_reset_rules(),
        "prerouting": (skip_reply,),
        "output": (skip_reply,),
        "reply": (commented(f"{is_reply} jump record-reply", "reply from an endpoint"),),
        "connect": (
            commented(
                f"{ENDPOINT} != @just-replied jump no-recent-reply",
                "no recent reply from the endpoint",
            ),
        ),
        # A SYN-ACK that arrives after its conntrack entry has expired still counts as a reply. It
        # may be the only sign of life from an endpoint so slow that all probes time out.
        "late": (commented(late_reply, "a late reply still counts"),),
        "icmp-error": (commented(clear_unresponsive, "the sender of an ICMP error is alive"),),
    }
    is_datagram = f"meta l4proto udp {ENDPOINT} != @just-replied {SERVICE} @replying"
    # Packets outside Service connections don't end a silence, as they may be from an IP's new owner
    # that ignores the old connections. Both rules skip the packets that this node forges.
    is_overdue = "ip saddr @silent ip saddr != @ack-pending"
    record = commented("update @direct-reply { ip saddr }", "a direct reply")
    last_rules = {
        "prerouting": (f'{is_overdue} iifname != "lo" {record}',),
        "output": (f"{is_overdue} ct state established {record}",),
        "translated": (commented(f"{is_datagram} goto datagram", "UDP that expects a reply"),),
    }
    # If the kernel has no ``reject``, the agent never starts a reset, so this chain is never used.
    verdict = "reject with tcp reset" if has_reject else "drop"
    send_reset = (
        commented(f"update @reset-answered {{ {_SOURCE} . {_DESTINATION} }}", "tell the agent"),
        commented(f"meta l4proto tcp {verdict}", "answer the challenge ACK"),
    )

    chains = {**retry_chains, **_stall_tracking_chains(), "send-reset": NftChain(send_reset)}
    extended = {
        name: NftChain(
            (*first_rules.get(name, ()), *chain.rules, *last_rules.get(name, ())), chain.hook
        )
        for name, chain in chains.items()
    }
    return {**extended, **_reply_tracking_chains(), **probe_chains()}


def _reply_tracking_chains() -> dict[str, NftChain]:
    """Return the chains that add endpoints to ``unresponsive`` and remove them when they reply."""
    # Handles a SYN to an endpoint with no recent reply. Only Service addresses that have ejection
    # enabled are tracked.
    no_recent_reply = destination_rules("eject-tcp", "goto expect")
    # The same for a UDP datagram to a Service address that is known to send replies.
    datagram = destination_rules("eject-udp", "goto expect", protocol="udp")
    # In both cases, the endpoint counts as unresponsive until its next reply.
    expect = commented(f"add @unresponsive {{ {ENDPOINT} }} goto recheck", "awaiting a reply")
    # If another CPU has paused tracking in the meantime, the awaited reply would go unnoticed.
    clear = f"delete @unresponsive {{ {ENDPOINT} }} delete @silent {{ {ENDPOINT} }}"
    recheck = commented(f"{ENDPOINT} @just-replied {clear}", "a reply has just arrived")
    # Handles a packet from an endpoint to a client, at most once per endpoint every 0.2 s.
    record_reply = (
        commented(f"meta l4proto tcp {_IS_BEING_RESET} accept", "a reset is no reply"),
        commented(f"add @just-replied {{ {ENDPOINT} }}", "pause tracking before clearing the sets"),
        commented(clear, "no longer awaiting a reply"),
        commented(f"update @last-reply {{ {ENDPOINT} }}", "record the time of the reply"),
        overflow_rule("last-reply", f"meta l4proto tcp {ENDPOINT} != @last-reply"),
        commented(
            f"meta l4proto udp update @replying {{ {SERVICE} }}", "this UDP port sends replies"
        ),
        overflow_rule("replying", f"meta l4proto udp {SERVICE} != @replying"),
    )
    return {
        "no-recent-reply": NftChain(no_recent_reply),
        "datagram": NftChain(datagram),
        "expect": NftChain((expect,)),
        "recheck": NftChain((recheck,)),
        "record-reply": NftChain(record_reply),
    }


def _stall_tracking_chains() -> dict[str, NftChain]:
    """Return the chains that notice when data on an open connection goes unacknowledged."""
    # Handles a client's packet to an endpoint with no recent reply. A bare ACK calls for no reply.
    # PSH marks only the end of a write, so a retransmission of the first segment may not have it.
    from_client = (
        commented("tcp flags & (psh | fin) != 0 goto data", "the end of a write, or a FIN"),
        commented(f"meta l4proto tcp meta length > {_MAX_HEADER_BYTES} goto data", "other data"),
    )
    # Waiting for a second packet, a second later, keeps delayed ACKs, slow links and the odd lost
    # packet from raising an alarm. If either set is full, the endpoint never becomes overdue.
    data = (
        commented(f"{ENDPOINT} @silent goto unacknowledged", "more data without a reply"),
        commented(
            f"update @ack-pending {{ {ENDPOINT} }} add @silent {{ {ENDPOINT} }} goto recheck",
            "the first data since the last reply",
        ),
        overflow_rule("silent"),
    )
    unacknowledged = (
        commented(f"{ENDPOINT} @ack-pending return", "the ACK is not overdue yet"),
        commented("jump expect", "suspect the endpoint's node"),
        commented(f"meta l4proto tcp update @stalled {{ {CONNECTION} }} return", "record the time"),
        overflow_rule("stalled"),
    )
    return {
        "from-client": NftChain(from_client),
        "data": NftChain(data),
        "unacknowledged": NftChain(unacknowledged),
    }


def _reset_rules() -> dict[str, tuple[str, ...]]:
    """Return the rules that reset a client's connection to a dead endpoint, keyed by chain.

    The agent doesn't know which sequence number the client would accept in an RST, so it starts a
    three-packet exchange:

    1. The agent forges a SYN-ACK from the endpoint, which adds the connection to the
       ``resetting`` and ``reset-entries`` sets. Because the SYN-ACK belongs to an established
       connection, it passes the client's NetworkPolicy.
    2. The client replies with a challenge ACK, which carries the sequence number that it expects.
    3. A rule rejects that ACK, which makes the kernel send a valid RST.

    The agent deletes the conntrack entry right after step 1. A local client has normally replied by
    then, but a remote client's ACK arrives later, when a firewall would drop it as invalid. The
    rules handle both cases, and run between conntrack and DNAT, ahead of any firewall.
    """
    # ``doff 5`` means no TCP options, which rules out a real server with the same sequence number.
    is_trigger = f"tcp sequence {RESET_TRIGGER_SEQUENCE} tcp flags == syn | ack tcp doff 5"
    trigger = commented(
        f"{is_trigger} update @reset-entries {{ {_REPLY_TUPLE} }}"
        f" update @resetting {{ {CONNECTION} }} delete @stalled {{ {CONNECTION} }}",
        "forged SYN-ACK that triggers a reset",
    )
    # The conntrack entry may have disappeared since the agent read it. If the SYN-ACK stayed
    # invalid, the ``late`` chain would take it for a reply from the dead endpoint.
    stray_trigger = commented(f"{is_trigger} notrack", "forged SYN-ACK without a conntrack entry")
    is_ack = "tcp flags & (syn | ack | rst) == ack"  # ECN can add flags to any ACK
    tracked = commented(f"{is_ack} {_IS_BEING_RESET} goto send-reset", "reset while tracked")
    reject = (
        # This must precede DNAT, which drops a local client's packet if the endpoint has no route.
        # Requiring "assured" leaves out the entries that a client can create without any reply.
        commented(
            f"ct direction original ct status dnat {ENDPOINT} != @just-replied ct status assured"
            " jump from-client",
            "look for unacknowledged data",
        ),
        commented("ct state established accept", "skip established connections"),
        commented(
            f"{is_ack} {_SOURCE} . {_DESTINATION} @resetting goto send-reset",
            "reset a connection whose conntrack entry was deleted",
        ),
    )
    reset = commented(
        f"tcp flags & rst == rst {_DESTINATION} . {_SOURCE} @resetting notrack", "RST to the client"
    )
    return {
        # Rejects the challenge ACK of a client in a pod or on another machine.
        "early-prerouting": reject,
        # Handles the forged SYN-ACK, the challenge ACK of a host-network client, and the RST.
        "early-output": (trigger, *reject, stray_trigger, reset),
        "from-client": (tracked,),
    }
