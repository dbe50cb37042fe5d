"""The failover rules that *steer* a retried SYN: DNAT it directly, bypassing the Service's rules.

For each *destination* (Service IP and port, or node port), the agent writes up to five endpoints,
its *alternates*, into the maps ``alternate-0`` to ``alternate-4``. The map's number is the
alternate's *slot*. On a *refusal* (an RST in reply to a SYN), the rules choose a slot and record it
for that handshake. When the client retransmits, a nat chain that runs before the Service's rules
DNATs the SYN to the alternate in that slot.

If a SYN gets no reply at all, the Service's rules normally just select an endpoint again. The
exception is destinations in the ``not-random`` set: their load-balancing algorithm could keep
selecting the same endpoint, so their retries are steered too.

**Safety.** The rules remember a slot, never an IP, so a retry can only reach an endpoint that is
currently in the maps. The agent deletes an endpoint from the maps before removing it from the
Service's rules. If the slot is empty, the Service's rules select the endpoint. A handshake is only
steered if the Service's rules allowed its first SYN.

An alternate is *good* if it isn't in the ``refusing`` set, which holds the endpoints that recently
refused any client. Those endpoints may well be healthy: a single client that a NetworkPolicy
rejects can put every endpoint in the set. So although good alternates are preferred, the others can
still be chosen. The set has no effect on a handshake's first SYN.
"""

from __future__ import annotations

from agent.failover import sets
from agent.failover.sets import CLIENT, CONNECTION, ENDPOINT, SERVICE, SLOTS, SYN_KEY, SYN_REPLY_KEY
from agent.nft.chain import NftChain, commented

#: Restores an RST's source IP after the search for an alternate. nftables has no variables, so the
#: search writes each candidate's IP into that field in order to look it up in sets.
RESTORE_SOURCE = commented(f"ip saddr set {ENDPOINT}", "restore the source")
#: Rules that delete a handshake's steering state, on the reply that ends the handshake.
CLEANUP_RULES = tuple(
    commented(
        f"meta l4proto tcp delete @tried-{slot} {{ {CONNECTION} }}"
        f" delete @steer-{slot} {{ {SYN_REPLY_KEY} }}",
        f"clear steering state for alternate {slot}",
    )
    for slot in SLOTS
)

#: Matches clients that may have had a recent failure. It runs for every SYN, so it uses packet
#: fields, which are faster to read than conntrack fields.
#:
#: Elements of ``clients`` repeat the IP, as in ``10.0.0.5 . 10.0.0.5``. That lets other rules
#: detect a pod connecting to itself: ``ip saddr . ip daddr`` only matches if the two IPs are equal.
_HAS_FAILED = "ip saddr . ip saddr @clients"
_IS_MASQUERADED = f"meta l4proto tcp {CONNECTION} @masqueraded"
_NODE_PORT = "ct original proto-dst"
_TO_NODE = f"ct original ip daddr @{sets.NODE_IPS}"


def chains(masquerade_bit: int) -> dict[str, NftChain]:
    """Return the steering chains, keyed by name.

    The chains in ``agent.failover.rules`` jump to ``choose``, ``masquerading`` and ``expiring``.
    ``masquerade_bit`` is the packet mark bit that the Service's rules set to request masquerading.
    """
    return {
        **_choice_chains(),
        **_dnat_chains(),
        **_masquerade_chains(f"{1 << masquerade_bit:#x}"),
    }


def _choice_chains() -> dict[str, NftChain]:
    """Return the chains that choose an alternate after a refusal.

    If they find a good one, the packet goes to the ``good-alternate`` chain in
    ``agent.failover.rules``. Otherwise it returns to the calling chain.
    """
    # Records whether the retry must be masqueraded like the refused SYN, then searches for a slot.
    choose = (
        commented("jump hairpin", "the client may have refused its own SYN"),
        commented(
            f"{_IS_MASQUERADED} update @steer-masqueraded {{ {SYN_REPLY_KEY} }}",
            "masquerade the retry even if its source port changes",
        ),
        commented(
            f"{_IS_MASQUERADED} {SYN_REPLY_KEY} != @steer-masqueraded return",
            "the set steer-masqueraded is full",
        ),
        commented("jump search", "addresses"),
        commented(f"{_TO_NODE} jump search-node-port", "node ports"),
        RESTORE_SOURCE,
    )
    return {
        "choose": NftChain(choose),
        # The same search twice: by destination IP and port, and by node port.
        "search": NftChain(_search_rules(SERVICE, sets.ALTERNATES)),
        "search-node-port": NftChain(
            _search_rules(_NODE_PORT, tuple(map(sets.node_port_set_name, sets.ALTERNATES)))
        ),
    }


def _search_rules(key: str, maps: tuple[str, ...]) -> tuple[str, ...]:
    """Return rules that pick the alternate for a refused handshake's next SYN.

    They skip alternates that this handshake has already tried, and those that have refused this
    client. Among the rest, good alternates are preferred. The search starts at a slot determined by
    a hash of the client and the refusing endpoint. That spreads the load, yet consistently gives a
    client with session affinity the same alternate.

    Args:
        key: The nft expression for the destination.
        maps: The name of each slot's map.
    """

    def step(slot: int, condition: str, verdict: str) -> str:
        return (
            f"meta l4proto tcp ip saddr set {key} map @{maps[slot]} {condition}"
            f" {SERVICE} . {CLIENT} . ip saddr != @refused {CONNECTION} != @tried-{slot}"
            f" add @steer-{slot} {{ {SYN_REPLY_KEY} }} {verdict}"
        )

    is_good = f"{SERVICE} . ip saddr != @refusing"
    good = (
        commented(
            step(slot, f"{share} {is_good}".lstrip(), "goto good-alternate"), f"alternate {slot}"
        )
        for slot, share in _fair_order(f"jhash {CLIENT} . {ENDPOINT} mod {{n}} seed {{n}}")
    )
    recently_refused = (
        commented(step(slot, "", "return"), f"alternate {slot}, despite recent refusals")
        for slot in SLOTS
    )
    return (*good, *recently_refused)


def _fair_order(number: str) -> list[tuple[int, str]]:
    """Return ``(slot, nft match)`` pairs that, tried in order, pick evenly among the filled slots.

    The first pass counts down: slot 4 matches 1/5 of the packets that reach it, slot 3 matches 1/4,
    and so on to slot 1. The remaining packets get a second pass, which starts at slot 0 and takes
    the first usable slot (the match is "").

    ``number`` is a template for an nft expression that yields a number below ``{n}``, such as
    ``numgen random mod {n}``.
    """
    shares = [(slot, f"{number.format(n=slot + 1)} == 0") for slot in reversed(SLOTS[1:])]
    return [*shares, *((slot, "") for slot in SLOTS)]


def _dnat_chains() -> dict[str, NftChain]:
    """Return the chains that DNAT steered SYNs. Other packets go on to the Service's rules."""
    # Sees the first packet of each conntrack entry, before the Service's rules do.
    entry = (commented("tcp flags & (syn | ack | rst) == syn goto steer", "new TCP connections"),)
    # A SYN can only be steered if an earlier SYN of its handshake was refused or got no reply.
    steering = (
        commented(f"{_HAS_FAILED} jump after-refusal", "an attempt may have been refused"),
        commented(
            "ip saddr . tcp sport . ip daddr . tcp dport != @connecting return", "first attempt"
        ),
        *sets.destination_rules(sets.NOT_RANDOM, "goto after-timeout"),
        commented(
            f"meta l4proto tcp delete @masqueraded {{ {CONNECTION} }}",
            "not steered: the Service's rules decide on masquerading again",
        ),
    )
    # If a slot was chosen for this handshake after a refusal, uses that slot and clears the choice.
    after_refusal = tuple(
        commented(
            f"meta l4proto tcp {SYN_KEY} @steer-{slot} delete @steer-{slot} {{ {SYN_KEY} }}"
            f" goto to-alternate-{slot}",
            f"alternate {slot} was chosen",
        )
        for slot in SLOTS
    )

    # Sends a retry for a ``not-random`` destination to a random slot that it hasn't tried yet.
    after_timeout = (
        commented(sets.FLAG_CLIENT, "an attempt has failed"),
        commented(f"{CLIENT} . {CLIENT} != @clients return", "the set clients is full"),
        *(
            commented(
                f"meta l4proto tcp {CONNECTION} != @tried-{slot} {share} jump to-alternate-{slot}",
                f"alternate {slot}",
            )
            for slot, share in _fair_order("numgen random mod {n}")
        ),
    )
    return {
        "steer-prerouting": NftChain(entry, hook="type nat hook prerouting priority -103"),
        "steer-output": NftChain(entry, hook="type nat hook output priority -103"),
        "steer": NftChain(steering),
        "after-refusal": NftChain(after_refusal),
        "after-timeout": NftChain(after_timeout),
        **{f"to-alternate-{slot}": NftChain(_dnat_rules(slot)) for slot in SLOTS},
    }


def _dnat_rules(slot: int) -> tuple[str, ...]:
    def dnat(key: str, addresses: str, ports: str) -> str:
        return f"tcp flags & syn == syn dnat ip to {key} map @{addresses} : {key} map @{ports}"

    maps = (sets.ALTERNATES[slot], sets.ALTERNATE_PORT)
    # If the slot is empty, the map lookups fail and the SYN is left unchanged.
    return (
        commented(
            f"meta l4proto tcp add @tried-{slot} {{ {CONNECTION} }}", "mark the slot as tried"
        ),
        commented(dnat(SERVICE, *maps), "addresses"),
        commented(
            f"{_TO_NODE} {dnat(_NODE_PORT, *map(sets.node_port_set_name, maps))}", "node ports"
        ),
    )


def _masquerade_chains(mask: str) -> dict[str, NftChain]:
    """Return the chains that give a steered SYN the same masquerade mark as the SYN before it.

    The mark is normally set by the Service's rules, which a steered SYN bypasses.
    """
    mark = f"meta mark set meta mark | {mask}"
    # Runs after DNAT, for both first SYNs and retries.
    masquerading = (
        commented(f"meta mark & {mask} != 0 goto remember-mark", "marked by the Service"),
        commented(f"{_HAS_FAILED} goto restore-mark", "possibly a steered retry"),
    )

    # Records in the ``masqueraded`` set that this handshake needs masquerading. If the set is full,
    # a steered retry wouldn't be masqueraded, so the chain prevents retries: its ``accept`` verdict
    # skips the rules that would set them up.
    remember = (
        commented(
            f"meta l4proto tcp update @masqueraded {{ {CONNECTION} }} return", "save the mark"
        ),
        sets.overflow_rule("masqueraded"),
        commented("accept", "do not retry"),
    )

    # Requests masquerading if an earlier SYN of the handshake was masqueraded, or if the chosen
    # endpoint is the client pod itself (a hairpin connection).
    restore = (
        commented(f"{_IS_MASQUERADED} {mark} goto remember-mark", "an earlier SYN was masqueraded"),
        commented(
            f"meta l4proto tcp {SYN_KEY} @steer-masqueraded {mark} goto remember-mark",
            "an earlier SYN from another source port was masqueraded",
        ),
        commented(f"ip saddr . ip daddr @clients {mark}", "the endpoint is the client itself"),
    )

    # Handles an attempt that will be retried if it times out. Recognizing a hairpin takes an entry
    # in ``clients``, so first rule out clients that aren't endpoints, and unsteered retries.
    expiring = tuple(
        f"meta mark & {mask} != 0 ip saddr . tcp dport @endpoints {rule}"
        for rule in sets.destination_rules(sets.NOT_RANDOM, f"{sets.FLAG_CLIENT} goto hairpin")
    )
    # iptables mode marks every hairpin attempt, so its mark doesn't tell whether a retry needs one.
    # Leave the retries to the Service's rules, by treating every alternate as tried.
    skip_alternates = " ".join(f"add @tried-{slot} {{ {CONNECTION} }}" for slot in SLOTS)
    hairpin = commented(
        f"{CLIENT} . {ENDPOINT} @clients {_IS_MASQUERADED} {skip_alternates}"
        f" delete @masqueraded {{ {CONNECTION} }}",
        "do not steer after a masqueraded hairpin attempt",
    )
    return {
        "expiring": NftChain(expiring),
        "hairpin": NftChain((hairpin,)),
        "masquerading": NftChain(masquerading),
        "remember-mark": NftChain(remember),
        "restore-mark": NftChain(restore),
    }
