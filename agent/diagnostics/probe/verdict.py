"""Turn the trace of a probe and its reply into a ``Fate``.

A packet's *journey* is its list of trace events. If the last one is at the checkpoint of the input
or postrouting hook, the packet got through the node. Otherwise, the last event is the rule that
stopped it, which the program that owns the rule prints for us. If that rule let the packet pass, it
vanished between two hooks, and a route lookup may say why.
"""

from __future__ import annotations

import errno
import functools
import re
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace
from pyroute2 import IPRoute

from agent.diagnostics.probe.model import Fate, Outcome
from agent.diagnostics.probe.packets import RST
from agent.diagnostics.probe.table import CHECKPOINTS
from agent.diagnostics.probe.trace import DROP, QUEUE, STOLEN
from agent.errors import KernelError, NetlinkError
from agent.kernel.interface_addresses import interface_names
from agent.kernel.listeners import has_listener
from agent.kernel.nftables_netlink import IPTABLES_TABLES
from agent.kernel.pyroute2_query import query
from agent.kernel.subprocess_runner import find
from agent.kernel.sysctl import read_int
from agent.state.model import TRACE_TABLE
from agent.text import truncate

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.diagnostics.probe.trace import Event
    from agent.diagnostics.target import Destination
    from agent.kernel.subprocess_runner import Runner

#: Name prefixes of the chains and tables that NetworkPolicy implementations own.
_POLICY_CHAINS = ("KUBE-POD-FW", "KUBE-NWPLCY", "cali-", "ANTREA-", "WEAVE-NPC", "AZURE-NPM")
_POLICY_TABLES = ("calico", "kube-network-policies", "kindnet-network-policies")
#: The nftables table and the iptables chains in which onenth drops what a Service doesn't allow.
_OWN_FILTERS = {"onenth", "KUBE-EXTERNAL-SERVICES", "KUBE-PROXY-FIREWALL"}
_IPTABLES = {"ip": "iptables", "ip6": "ip6tables"}
_LIST_TIMEOUT_SECONDS = 10.0
#: Splits a rule into words, keeping a quoted comment together.
_WORDS = re.compile(r'"(?:\\.|[^"\\])*"|\S+')
_NFT_RULE = re.compile(r"^\t\t(.*) # handle ([0-9]+)$", re.MULTILINE)
#: The iptables targets that don't let a packet continue, and how to say so.
_STOPPING_TARGETS = {
    "DROP": "dropped by",
    "REJECT": "rejected by",
    "NFQUEUE": "denied by the program behind",
}


class _Rule(NamedTuple):
    """A rule's 1-based position in its chain, or 0 for the policy or if unknown, and its text."""

    position: int
    text: str


class Judge:
    """Interprets journeys. ``legacy_problem`` says why iptables-legacy wasn't traced, if so."""

    def __init__(self, runner: Runner, legacy_problem: str) -> None:
        self._runner = runner
        self._legacy_problem = legacy_problem
        self._interfaces = interface_names()
        self._output = functools.cache(self._run)

    def fate(
        self, request: Sequence[Event], reply: Sequence[Event], untranslated: Destination | None
    ) -> Fate:
        """Return the fate of a probe, given its journey and that of its reply.

        ``untranslated`` is the probe's destination if this node should have DNATed it.
        """
        if not request:
            text = "taken before netfilter saw them, by eBPF or by an ingress or bridge rule"
            return Fate(Outcome.UNSEEN, text)

        headers = request[-1].headers
        lacks_dnat = untranslated and untranslated.target.endpoint == headers.socket_address
        fate = self.failure(request)
        if fate is None and untranslated and lacks_dnat:
            fate = self._without_dnat(request[-1], untranslated)
        return replace(
            fate or self._after_passing(request[-1], reply),
            endpoint="" if lacks_dnat else headers.socket_address,
            source_ip=headers.source,
            met_policy=any(map(_is_policy, request)),
        )

    def failure(self, journey: Sequence[Event]) -> Fate | None:
        """Return how a packet was stopped or lost on this node, or None if it got through."""
        last = journey[-1]
        if last.table == TRACE_TABLE and last.chain in {"input", "postrouting"}:
            return None
        return self._stopping_rule(last) or Fate(Outcome.LOST, self._why_lost(journey))

    def _without_dnat(self, last: Event, destination: Destination) -> Fate:
        """Judge a probe that got through untranslated, as it does with NodeLocal DNSCache."""
        is_local = last.chain == "input"
        if is_local and has_listener(destination.protocol, destination.address, destination.port):
            return Fate(Outcome.ACCEPTED, "handled by a process on the node, not by the endpoints")
        return Fate(Outcome.UNTRANSLATED, "no Service rule translated it")

    def _after_passing(self, last: Event, reply: Sequence[Event]) -> Fate:
        """Judge a probe that got through the node by its reply."""
        passed = "delivered to the node"
        if last.chain == "postrouting":
            passed = f"sent out on {self._interfaces.get(last.oif, 'a deleted interface')}"

        if last.verdict == DROP:
            text = "not followed further, because the reply would go to the forged address"
            return Fate(Outcome.UNSEEN, text)
        if not last.headers.flags:
            return Fate(Outcome.FORWARDED, passed)
        if not reply:
            return Fate(Outcome.NO_REPLY, f"{passed}, but no reply came")
        if reply[0].headers.flags & RST:
            return Fate(Outcome.REFUSED, "refused")
        if failure := self.failure(reply):
            return replace(failure, text=f"the reply is {failure.text}")
        return Fate(Outcome.ACCEPTED, "accepted")

    def _stopping_rule(self, event: Event) -> Fate | None:
        """Describe an event's rule if it stopped the packet, or else return None."""
        if event.verdict not in {None, DROP, STOLEN, QUEUE}:
            return None
        rule = self._legacy_rule(event) if event.is_legacy else self._nftables_rule(event)
        words = _WORDS.findall(rule.text)
        target = words[words.index("-j") + 1] if "-j" in words[:-1] else "".join(words[-1:])
        if event.is_legacy:
            action = _STOPPING_TARGETS.get(target)
        elif event.verdict == QUEUE:
            action = _STOPPING_TARGETS["NFQUEUE"]
        else:
            action = _STOPPING_TARGETS[
                "REJECT" if target == "REJECT" or "reject" in words else "DROP"
            ]
        if action is None:
            return None

        chain = f"{event.table} {event.chain}"
        if event.is_legacy:
            chain = f"{_IPTABLES[event.family]}-legacy {chain}"
        elif not _is_iptables(event):
            chain = f"{event.family} {chain}"
        place = f"{chain} rule {rule.position}" if rule.position else f"the policy of {chain}"
        if event.rule and not (rule.position or event.is_legacy):
            place = f"a rule in {chain}"  # it has been deleted or replaced since
        text = f"{action} {place}"
        fate = Fate(Outcome.STOPPED, text, rule=truncate(rule.text), is_policy=_is_policy(event))
        is_intended = not _OWN_FILTERS.isdisjoint((event.table, event.chain))
        return replace(fate, is_intended=is_intended)

    def _nftables_rule(self, event: Event) -> _Rule:
        if not event.rule:
            return _Rule(0, "")
        chain = event.family, event.table, event.chain
        listing = self._output("nft", "--handle", "--stateless", "list", "chain", *chain)
        for position, (text, handle) in enumerate(_NFT_RULE.findall(listing), 1):
            if int(handle) == event.rule:
                # nft can't print all of iptables' extensions, and iptables not all of nft's.
                listed = self._iptables_rules(event, "nft") if _is_iptables(event) else []
                rules = [line for line in listed if line.startswith("-A ")]
                return _Rule(position, rules[position - 1] if position <= len(rules) else text)
        return _Rule(0, "")

    def _legacy_rule(self, event: Event) -> _Rule:
        """Look a rule up by position, since the trace calls any unconditional rule the policy."""
        policy, *rules = self._iptables_rules(event, "legacy") or [""]
        if event.rule <= len(rules):
            return _Rule(event.rule, rules[event.rule - 1])
        return _Rule(0, policy)

    def _iptables_rules(self, event: Event, backend: str) -> list[str]:
        program = f"{_IPTABLES[event.family]}-{backend}"
        return self._output(program, "-w", "5", "-t", event.table, "-S", event.chain).splitlines()

    def _run(self, program: str, *arguments: str) -> str:
        """Return a program's output, or "" if it fails. A rule is then named without its text."""
        try:
            argv = [str(find(program) or program), *arguments]
            result = self._runner.run(argv, timeout=_LIST_TIMEOUT_SECONDS)
        except KernelError:
            return ""
        return "" if result.status else result.out

    def _why_lost(self, journey: Sequence[Event]) -> str:
        """Say why a packet vanished although no rule stopped it."""
        passed = [e for e in journey if e.table == TRACE_TABLE and e.chain in CHECKPOINTS]
        is_unrouted = passed and passed[-1].chain == "prerouting"
        if is_unrouted and (problem := self._routing_problem(passed[-1])):
            return problem
        place = f"after the {passed[-1].chain} hook" if passed else "before it was routed"
        if self._legacy_problem:
            return f"lost {place}, perhaps to a rule of iptables-legacy"
        return f"lost {place}, although no rule dropped it; check the routes"

    def _routing_problem(self, event: Event) -> str:
        """Ask the kernel why it wouldn't route an incoming packet. Returns "" if it would."""
        source, destination = event.headers.source, event.headers.destination
        interface = self._interfaces.get(event.iif, "")
        is_ipv6 = ":" in source
        forwarding = "net/ipv6/conf/all/forwarding"
        if not is_ipv6:
            is_global = read_int("net/ipv4/ip_forward") == 0
            forwarding = "net/ipv4/" + (
                "ip_forward" if is_global else f"conf/{interface}/forwarding"
            )
        if read_int(forwarding) == 0:
            return f"not forwarded, because {forwarding} is 0"

        def route_error(**packet: object) -> int:
            try:
                query("route lookup", IPRoute, lambda routes: routes.route("get", **packet))
            except NetlinkError as error:
                return error.number
            return 0

        error = route_error(dst=destination, src=source, iif=event.iif, mark=event.mark)
        if not error:
            return ""
        # A blackhole route gives the same error as reverse path filtering, even without a source.
        if error in {errno.EXDEV, errno.EINVAL} and not route_error(dst=destination):
            return f"dropped by rp_filter, because the route to {source} doesn't use {interface}"
        return f"lost, because there is no route to {destination}"


def _is_iptables(event: Event) -> bool:
    return event.family in _IPTABLES and event.table in IPTABLES_TABLES


def _is_policy(event: Event) -> bool:
    return event.chain.startswith(_POLICY_CHAINS) or event.table.startswith(_POLICY_TABLES)
