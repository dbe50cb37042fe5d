"""Turn the trace of a probe and its reply into a ``Fate``.

If a packet's last trace event is at the checkpoint of the input
or postrouting hook, the packet got through the node. Otherwise, the last event is the rule that
stopped it, which the program that owns the rule prints for us. If that rule let the packet pass, it
vanished between two hooks, and a route lookup may say why.
"""

import errno
import functools
import itertools
import re
from collections.abc import Sequence
from ipaddress import ip_address
from typing import NamedTuple

from msgspec.structs import replace
from pyroute2 import IPRoute

from agent.addresses import Family, is_loopback
from agent.diagnostics.probe.model import TAKEN, Fate, Outcome
from agent.diagnostics.probe.packets import RST
from agent.diagnostics.probe.table import CHECKPOINTS
from agent.diagnostics.probe.trace import DROP, QUEUE, STOLEN, Event
from agent.diagnostics.target import Destination
from agent.errors import KernelError, NetlinkError
from agent.linux.interface_addresses import interface_names
from agent.linux.listeners import has_listener
from agent.linux.nftables_netlink import IPTABLES_TABLES
from agent.linux.pod_links import pod_interfaces
from agent.linux.pyroute2_query import query
from agent.linux.route_table import list_routes
from agent.linux.subprocess_runner import Runner, find
from agent.linux.sysctl import read_int
from agent.proxy.node_addresses import list_node_addresses
from agent.proxy.state.model import TRACE_TABLE
from agent.text import truncate

#: The chains and tables in which known engines enforce NetworkPolicies. Calico's are those to and
#: from a workload, and those of its policies and profiles. With nftables, it adds a prefix.
_POLICY_CHAINS = re.compile(
    r"KUBE-POD-FW|KUBE-NWPLCY|ANTREA-POL|WEAVE-NPC|AZURE-NPM|(\w+-)?cali-([tf]w|(p|pr|g)[io])-"
)
_POLICY_TABLES = ("kube-network-policies", "kindnet-network-policies")
#: The nftables table and the iptables chains in which onenth drops what a Service doesn't allow.
_OWN_FILTERS = {"onenth", "KUBE-EXTERNAL-SERVICES", "KUBE-PROXY-FIREWALL"}
_OUTSIDE_RANGES = "dropped, because the client is outside loadBalancerSourceRanges"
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


class FateReader:
    """Interprets traces. ``legacy_problem`` says why iptables-legacy wasn't traced, if so."""

    def __init__(self, runner: Runner, legacy_problem: str, masquerade_bit: int) -> None:
        self._masquerade_mark = 1 << masquerade_bit
        self._runner = runner
        self._legacy_problem = legacy_problem
        self._interfaces = interface_names()
        self._own_ips = {address.ip for address in list_node_addresses()}
        self._pod_interfaces = functools.cache(pod_interfaces)
        self._routes = functools.cache(list_routes)
        self._output = functools.cache(self._run)

    def fate(
        self, request: Sequence[Event], reply: Sequence[Event], untranslated: Destination | None
    ) -> Fate:
        """Return the fate of a probe, given its trace and that of its reply.

        ``untranslated`` is the probe's destination if this node should have DNATed it.
        """
        if not request:
            return TAKEN

        last = request[-1]
        lacks_dnat = untranslated and untranslated.target.endpoint == last.headers.socket_address
        fate = self.failure(request)
        if fate and _is_outside_source_ranges(request):
            rule = fate.rule if fate.is_intended else ""
            fate = Fate(Outcome.STOPPED, _OUTSIDE_RANGES, rule=rule, is_intended=True)
        if (
            fate is None
            and untranslated
            and lacks_dnat
            and not _is_served(untranslated, last, reply)
        ):
            fate = Fate(Outcome.UNTRANSLATED, "no Service rule translated it")
        return replace(
            fate or self._after_passing(request, reply),
            endpoint="" if lacks_dnat and fate else last.headers.socket_address,
            translated_by=_translator(request),
            source_ip=last.headers.source,
            met_policy=any(map(_is_policy, request)),
        )

    def without_answer(self, fate: Fate, request: Sequence[Event]) -> Fate:
        """Qualify the fate of a pod's probe for a cluster IP, given that no answer came from it.

        A probe is injected behind the pod's own routes, but the RST with which the pod answers a
        SYN-ACK has to take them, and so does its answer to a challenge.
        """
        sent, is_tcp = request[0], fate.outcome is Outcome.ACCEPTED
        ips = ip_address(sent.headers.source), ip_address(sent.headers.destination)
        for route in self._routes(Family.of(sent.headers.source)):
            is_on_link = route.interface == self._name(sent.iif) and not route.gateway
            if is_on_link and all(ip in route.network for ip in ips):
                text = f"the pods' subnet {route.network} overlaps the cluster IPs"
                return replace(fate, outcome=Outcome.LOST if is_tcp else Outcome.UNSEEN, text=text)
        text = "the pod's reply to a probe didn't reach its node; check its routes and own firewall"
        return replace(fate, outcome=Outcome.UNSEEN, text=text)

    def leaves_node(self, last: Event) -> bool:
        """Return whether a packet that got through the node went on to another host."""
        pods = self._pod_interfaces(Family.of(last.headers.destination))
        return bool(last.oif) and self._name(last.oif) not in {"lo", *pods}

    def failure(self, trace: Sequence[Event]) -> Fate | None:
        """Return how a packet was stopped or lost on this node, or None if it got through."""
        last = trace[-1]
        if last.table == TRACE_TABLE and last.chain in {"input", "postrouting"}:
            return None
        return self._stopping_rule(last) or Fate(Outcome.LOST, self._why_lost(trace))

    def _after_passing(self, request: Sequence[Event], reply: Sequence[Event]) -> Fate:
        """Judge a probe that got through the node by where it went, and by its reply."""
        last = request[-1]
        passed = f"sent out on {self._name(last.oif)}" if last.oif else "delivered to the node"
        # A pod ignores a packet from its own IP, and another node would reply to an outside client
        # directly, which is why the trace table drops a probe that still has a forged source.
        is_hairpin = request[0].iif and last.oif and last.headers.source == last.headers.destination
        is_marked = any(event.mark & self._masquerade_mark for event in request)
        if is_hairpin or (is_marked and last.verdict == DROP):
            text = "not masqueraded, so no reply can come back; check the rules in nat POSTROUTING"
            return Fate(Outcome.UNMASQUERADED, text)
        if last.verdict == DROP:
            text = "not followed further, because the reply would go to the forged address"
            return Fate(Outcome.UNSEEN, text)
        if not last.oif and _translator(request) and not self._is_own(last.headers.destination):
            # A transparent proxy may well connect to the endpoint, but the trace can't follow that.
            text = "delivered to the node instead of the endpoint; check 'ip rule' and TPROXY rules"
            may_be_served = not last.headers.flags or _is_syn_ack(reply)
            return Fate(Outcome.UNSEEN if may_be_served else Outcome.MISROUTED, text)
        if not last.headers.flags:
            return Fate(Outcome.FORWARDED if self.leaves_node(last) else Outcome.DELIVERED, passed)
        if not reply:
            return Fate(Outcome.NO_REPLY, f"{passed}, but no reply came")
        return self._reply_fate(request[0], reply)

    def _reply_fate(self, sent: Event, reply: Sequence[Event]) -> Fate:
        """Judge the trace of a reply, given the first event of its probe."""
        if reply[0].headers.flags & RST:
            return Fate(Outcome.REFUSED, "refused")
        if failure := self.failure(reply):
            return replace(failure, text=f"the reply is {failure.text}")

        left = reply[-1]
        if left.oif != sent.iif:  # 0 stands for the node itself
            text = f"the reply is routed to {self._name(left.oif)}, not back to"
            text += f" {self._name(sent.iif)}; check 'ip route' and 'ip rule'"
            return Fate(Outcome.MISROUTED, text)
        if left.headers.source != sent.headers.destination:
            text = f"the reply comes from {left.headers.source}, not {sent.headers.destination}"
            return Fate(Outcome.MISROUTED, f"{text}; check for NOTRACK rules")
        return Fate(Outcome.ACCEPTED, "accepted")

    def _is_own(self, ip: str) -> bool:
        return ip in self._own_ips or is_loopback(ip)

    def _name(self, interface: int) -> str:
        return self._interfaces.get(interface, "a deleted interface") if interface else "the node"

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

        chain = _chain_name(event)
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

    def _why_lost(self, trace: Sequence[Event]) -> str:
        """Say why a packet vanished although no rule stopped it."""
        passed = [e for e in trace if e.table == TRACE_TABLE and e.chain in CHECKPOINTS]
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


def _is_served(destination: Destination, last: Event, reply: Sequence[Event]) -> bool:
    """Return whether a process on the node took an untranslated probe, like NodeLocal DNSCache."""
    if last.chain != "input":
        return False
    if destination.protocol == "tcp":
        return _is_syn_ack(reply)
    return has_listener(destination.protocol, destination.address, destination.port)


def _is_outside_source_ranges(request: Sequence[Event]) -> bool:
    """Return whether a Service's source ranges turned away a probe that didn't get through.

    In iptables mode, they only withhold the DNAT. The drop comes later, so a missing route or
    another firewall's rule can get there first.
    """
    if request[-1].table == "onenth":
        return request[-1].chain.startswith("source-ranges")
    chains = [event.chain for event in request if event.table == "nat"]
    was_checked = any(chain.startswith("KUBE-FW-") for chain in chains)
    return was_checked and not any(chain.startswith("KUBE-EXT-") for chain in chains)


def _is_syn_ack(reply: Sequence[Event]) -> bool:
    return bool(reply) and not reply[0].headers.flags & RST


def _translator(trace: Sequence[Event]) -> str:
    """Return the chain after which a packet had a new destination, or "" if it never did."""
    for before, after in itertools.pairwise(trace):
        if before.headers.socket_address != after.headers.socket_address:
            return _chain_name(before)
    return ""


def _chain_name(event: Event) -> str:
    chain = f"{event.table} {event.chain}"
    if event.is_legacy:
        return f"{_IPTABLES[event.family]}-legacy {chain}"
    return chain if _is_iptables(event) else f"{event.family} {chain}"


def _is_iptables(event: Event) -> bool:
    return event.family in _IPTABLES and event.table in IPTABLES_TABLES


def _is_policy(event: Event) -> bool:
    return bool(_POLICY_CHAINS.match(event.chain)) or event.table.startswith(_POLICY_TABLES)
