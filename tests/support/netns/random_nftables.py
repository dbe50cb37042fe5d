"""Generate random firewall-like nftables tables for a simulated node.

Tests use them to compare onenth's packet tracer, which simulates rules, with the real kernel.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.state.model import Family

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence

#: Candidate chain priorities for each hook, chosen to fall before and after the iptables tables.
_PRIORITIES = {
    "prerouting": (-310, -160, -110, -90, 10),
    "input": (-10, 0, 10, 110),
    "forward": (-10, 0, 10),
    "output": (-310, -110, -90, 10),
    "postrouting": (-10, 110),
}
#: Always accept ICMP (for neighbor discovery) and established connections. The tracer only
#: simulates a connection's first packet. If a random rule dropped any other packet, the real
#: connection could fail where the tracer predicts success.
_EXCEPTIONS = "meta l4proto { icmp, ipv6-icmp } accept\nct state established,related accept"
#: The equivalent for chains that run before conntrack and so can't match on ``ct state``. Only a
#: TCP SYN is recognizable as a first packet there, so accept everything else.
_EARLY_EXCEPTIONS = "meta l4proto != tcp accept\ntcp flags & (syn | ack) != syn accept"
_CHAINS = 4
_CONNTRACK_PRIORITY = -200


def random_table(rng: random.Random, family: Family, addresses: Sequence[str]) -> str:
    """Return an nft script that creates or replaces a table of random filter and NAT chains.

    The rules match on IPs from ``addresses``, at least three of which must belong to ``family``.
    """
    ip, kind = ("ip", "ipv4_addr") if family is Family.V4 else ("ip6", "ipv6_addr")
    known = [address for address in addresses if (":" in address) == (family is Family.V6)]
    rules = _RuleGenerator(rng, ip, known)
    table = f"{rng.choice(['inet', ip])} random-{ip}"
    clients = f"{known[0]} . 8000-8100, {known[1]} . 80"
    verdict = rng.choice(["drop", "return"])
    parts = [
        f"set clients {{ type {kind} . inet_service; flags interval; elements = {{ {clients} }} }}",
        f"map verdicts {{ type {kind} : verdict; elements = {{ {known[2]} : {verdict} }} }}",
    ]
    # A chain only jumps to lower-numbered chains, which rules out loops.
    parts += [
        _chain(f"c{number}", [rules.rule(number) for _ in range(rng.randint(1, 3))])
        for number in range(_CHAINS)
    ]
    for hook in rng.sample(sorted(_PRIORITIES), 4):
        priority = rng.choice(_PRIORITIES[hook])
        first = _EARLY_EXCEPTIONS if priority < _CONNTRACK_PRIORITY else _EXCEPTIONS
        policy = "drop" if rng.random() < 0.1 else "accept"
        head = f"type filter hook {hook} priority {priority}; policy {policy};"
        parts.append(_chain(hook, [head, first, *(rules.rule(_CHAINS) for _ in range(3))]))
    parts += _nat_chains(rng, rules, "10.64.0.11" if family is Family.V4 else "fd00:10:64::11")
    content = "\n".join(parts)
    return f"table {table} {{ }}\ndelete table {table}\ntable {table} {{\n{content}\n}}\n"


def _chain(name: str, rules: Sequence[str]) -> str:
    return "\n".join([f"chain {name} {{", *rules, "}"])


def _nat_chains(rng: random.Random, rules: _RuleGenerator, pod: str) -> list[str]:
    """Return chains that DNAT some connections to one of two pods, and masquerade some."""
    ip, second = rules.ip, pod.replace("11", "12")
    endpoints = f"numgen random mod 3 map {{ 0 : {pod} . 8080, 1 : {second} . 8080 }}"
    priority = rng.choice([-150, -100, -50, 20])
    return [
        _chain(
            "nat-prerouting",
            [
                f"type nat hook prerouting priority {priority};",
                f"tcp dport {{ 31000, 80 }} {rules.match()} dnat {ip} to {endpoints}",
                f"tcp dport 31000 dnat {ip} to {f'[{pod}]' if ':' in pod else pod}:8080",
            ],
        ),
        _chain(
            "nat-postrouting",
            [
                f"type nat hook postrouting priority {priority};",
                f'oifname "{rng.choice(["eth*", "cbr0"])}" {rules.match()} masquerade',
            ],
        ),
    ]


class _RuleGenerator:
    def __init__(self, rng: random.Random, ip: str, addresses: Sequence[str]) -> None:
        self._rng, self.ip, self._addresses = rng, ip, addresses

    def rule(self, callable_chains: int) -> str:
        """Return a rule with one or two matches, followed by a verdict, a mark or a verdict map.

        The rule may jump to the first ``callable_chains`` of the chains ``c0``, ``c1`` and so on.
        """
        rng, ip = self._rng, self.ip
        verdicts = ["accept", "drop", "drop", "return", "meta mark set meta mark | 0x20000"]
        if callable_chains:
            chain = rng.randrange(callable_chains)
            verdicts += [f"jump c{chain}", f"jump c{chain}", f"goto c{chain}"]
            verdicts.append(f"th dport vmap {{ 8080 : jump c{chain}, 80-90 : drop }}")
            verdicts.append(f"numgen random mod 3 vmap {{ 0 : drop, 1 : goto c{chain} }}")
        verdicts += [
            f"{ip} daddr vmap @verdicts",
            "meta l4proto vmap { udp : drop, sctp : return }",
        ]
        matches = [self.match() for _ in range(rng.randint(1, 2))]
        return " ".join([*matches, rng.choice(verdicts)])

    def match(self) -> str:
        """Return a random match expression, such as ``th dport != 8000-9000``."""
        rng, ip = self._rng, self.ip
        negation, field = rng.choice(["", "!= "]), rng.choice(["saddr", "daddr"])
        first, other = rng.sample(self._addresses, 2)
        length = 24 if ip == "ip" else 64
        return rng.choice(
            [
                f"{ip} {field} {negation}{first}",
                f"{ip} {field} {negation}{{ {first}, {other} }}",
                f"{ip} {field} {negation}{first}/{length}",
                f"{ip} {field} . th dport {negation}@clients",
                f"{ip} saddr . {ip} daddr {{ {first} . {other}, {other} . {first} }}",
                f"th dport {negation}8000-9000",
                "tcp flags & (fin | syn | rst | ack) == syn",
                f'iifname {negation}"eth*"',
                f'iifname {negation}{{ "cbr0", "lo" }}',
                f"fib {field} type {negation}local",
                f"meta mark & 0x20000 {rng.choice(['==', '!='])} 0",
                f"ct state {rng.choice(['new', 'invalid', '{ new, untracked }'])}",
                "ct status dnat",
                f"ct original {ip} daddr {first}",
                "numgen random mod 4 < 3",
            ]
        )
