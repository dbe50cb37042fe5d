"""Read onenth's rules in iptables mode. ``rules.service_chains`` describes their layout.

A rule in a dispatch chain matches a destination, names its Service port in a comment, and jumps to
one of the port's chains.
"""

import functools
import re
from collections.abc import Callable, Iterable, Iterator
from fractions import Fraction
from typing import NamedTuple

from msgspec.structs import replace

from agent.addresses import Family, SocketAddress, canonical_addresses
from agent.diagnostics.programmed import (
    EndpointRule,
    ProgrammedDestination,
    has_affinity,
    shares,
)
from agent.linux import nftables_netlink
from agent.linux.subprocess_runner import Runner
from agent.proxy.iptables.kernel import backend_choice
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.kernel.leftovers import has_service_chains
from agent.proxy.iptables.kernel.save_by_chain import save_chains
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.chain_names import (
    EXT,
    EXTERNAL_SERVICES,
    FW,
    SEP,
    SERVICES,
    SVC,
    SVL,
)
from agent.proxy.iptables.rules.service_chains import DispatchChain
from agent.proxy.iptables.syntax.probability import denominator
from agent.proxy.state.model import Algorithm

#: Captures consecutive rules of one of our chains, and its name.
_CHAIN_RULES = re.compile(r"^(-A (KUBE-\S+) .*\n?(?:-A \2 .*\n?)*)", re.MULTILINE)
#: Captures a rule's line and its target.
_RULE = re.compile(r"^(-A \S+ (?:.*-j (\S+))?.*)", re.MULTILINE)
#: A dispatch rule. Captures the IP (if any), the protocol, the Service port and the port number.
_DISPATCH = re.compile(
    r"-A \S+ (?:-d ([\da-f.:]+)/(?:32|128) )?-p (tcp|udp|sctp) "
    r'(?=.*--comment "([a-z\d-]+/[a-z\d:-]+)[ "]).*--dport (\d+) '
)
_STATISTIC = re.compile(r"--probability ([\d.]+)|--every (\d+)")
#: The prefixes of a Service port's chains, in the order in which a packet traverses them.
_CHAIN_ORDER = (FW, EXT, SVC, SVL, SEP)
_DISPATCH_CHAINS = {each.chain for each in DispatchChain}
#: The time limit for listing one batch of chains.
_TIMEOUT_SECONDS = 10.0
#: A chain costs more to list than to dump, so the table is dumped to read more destinations.
_MAX_LISTED_DESTINATIONS = 1000


class _Rule(NamedTuple):
    line: str  # as in "-A CHAIN ... -j TARGET"
    target: str

    @property
    def has_endpoints(self) -> bool:
        """Return False for a nat dispatch rule that is only there to enforce source ranges."""
        return ' has no endpoints" ' not in self.line and self.target != "ACCEPT"


class _Dispatch(NamedTuple):
    service: str
    destination: SocketAddress
    rule: _Rule


class Table:
    """The KUBE-* chains in the output of ``iptables-save -t TABLE``.

    If ``text`` is incomplete, ``fetch`` must return that output for any given chains.
    """

    def __init__(self, text: str, fetch: Callable[[set[str]], str] | None = None) -> None:
        self._texts: dict[str, str] = {}
        self._parsed: dict[str, list[_Rule]] = {}
        self._fetch = fetch
        self._add(text)

    def _add(self, text: str) -> None:
        for rules, chain in _CHAIN_RULES.findall(text):
            self._texts[chain] = self._texts.get(chain, "") + rules

    def load(self, chains: Iterable[str], is_needed: Callable[[str], bool]) -> None:
        """Fetch the needed ones of ``chains``, and then those that they jump to, level by level."""
        while self._fetch and (new := set(filter(is_needed, chains)).difference(self._texts)):
            self._texts |= dict.fromkeys(new, "")
            self._add(self._fetch(new))
            chains = [rule.target for chain in new for rule in self.rules(chain)]

    def rules(self, chain: str) -> list[_Rule]:
        """Return a chain's rules, or an empty list if it doesn't exist."""
        if chain in self._texts and chain not in self._parsed:
            found = _RULE.findall(canonical_addresses(self._texts[chain]))
            self._parsed[chain] = [_Rule(*rule) for rule in found]
        return self._parsed.get(chain, [])

    def dispatch_rules(self, chain: str) -> Iterator[_Dispatch]:
        """Yield the dispatch rules in a chain, and in the dispatch chains that it jumps to."""
        self.load([chain], _is_dispatch_chain)
        for rule in self.rules(chain):
            if _is_dispatch_chain(rule.target):
                yield from self.dispatch_rules(rule.target)
            elif match := _DISPATCH.match(rule.line):
                address, protocol, service, port = match.groups("")
                yield _Dispatch(service, (protocol, address, int(port)), rule)

    def reachable(self, chain: str, prefixes: tuple[str, ...]) -> dict[str, None]:
        """Return ``chain`` and the chains that it leads to, as far as they have those prefixes."""
        if not chain.startswith(prefixes):
            return {}
        chains = dict.fromkeys([chain])
        for rule in self.rules(chain):
            chains |= self.reachable(rule.target, prefixes)
        return chains

    def balancing_chains(self, chain: str) -> list[str]:
        """Return the KUBE-SVC and KUBE-SVL chains that pick an endpoint for ``chain``'s packets."""
        chains = self.reachable(chain, (FW, EXT, SVC, SVL))
        return [name for name in chains if name.startswith((SVC, SVL))]

    def endpoint_rules(self, chain: str) -> list[EndpointRule]:
        """Return the rules of a KUBE-SVC or KUBE-SVL chain that lead to a DNAT rule."""
        found = []
        for rule in self.rules(chain):
            dnat = next((each for each in self.rules(rule.target) if each.target == "DNAT"), None)
            if dnat:
                endpoint = dnat.line.partition("--to-destination ")[2].partition(" ")[0]
                found.append(EndpointRule(endpoint, _probability(rule.line)))
        return found

    def algorithm(self, chain: str) -> Algorithm:
        """Return the algorithm of the Service port that owns a chain, other than a KUBE-SEP."""
        rules = self.rules(_sibling(chain, SVC)) + self.rules(_sibling(chain, SVL))
        is_round_robin = any("--mode nth " in rule.line for rule in rules)
        return Algorithm.ROUND_ROBIN if is_round_robin else Algorithm.RANDOM


def _is_dispatch_chain(chain: str) -> bool:
    return chain in _DISPATCH_CHAINS or chain_names.is_tree_chain(chain)


def _sibling(chain: str, prefix: str) -> str:
    return prefix + chain.rpartition("-")[2]


def _probability(line: str) -> Fraction | None:
    if "-m recent " in line or "-m set " in line:  # session affinity
        return None
    match = _STATISTIC.search(line)
    return _statistic(*match.groups("")) if match else Fraction(1)


@functools.lru_cache(maxsize=1024)
def _statistic(probability: str, every: str) -> Fraction:
    """Convert an option of ``-m statistic``. The kernel has rounded 1/3 to 0.33333333349."""
    one_in = int(every) if every else denominator(probability)
    return Fraction(1, one_in) if one_in else Fraction(probability).limit_denominator(1000)


class IptablesReader:
    """The ``RuleReader`` for one iptables backend."""

    def __init__(self, tool: Tool, runner: Runner) -> None:
        self.where = f"iptables-{tool.backend.value}"
        self._tool = tool
        self._runner = runner
        self._table = functools.cache(self._open)

    def _dump(self, family: Family, table: str) -> Table:
        if not self._tool.has_table(family, table):  # on legacy, a dump would create the table
            return Table("")
        return Table(self._tool.save(family, self._runner, table=table))

    def _open(self, family: Family, table: str) -> Table:
        """iptables-nft takes ten times as long as legacy to dump a table, but can list chains."""
        if self._tool.backend is Backend.LEGACY or not self._tool.has_table(family, table):
            return self._dump(family, table)
        restore = self._tool.command(family, "-restore")
        save = functools.partial(save_chains, restore, family, self._runner, table=table)
        return Table("", lambda names: save(names=names, timeout=_TIMEOUT_SECONDS))

    def destinations(
        self, family: Family, select: Callable[[ProgrammedDestination], bool] | None = None
    ) -> list[ProgrammedDestination]:
        """Return the nat table's destinations, and those that only the filter table blocks."""
        found: dict[SocketAddress, tuple[ProgrammedDestination, str]] = {}
        for table, root in (("nat", SERVICES), ("filter", SERVICES), ("filter", EXTERNAL_SERVICES)):
            for service, key, rule in self._table(family, table).dispatch_rules(root):
                is_external = root == EXTERNAL_SERVICES or rule.target.startswith((EXT, FW))
                is_blocked = table == "filter" or not rule.has_endpoints
                each = ProgrammedDestination(service, *key, is_external, is_blocked=is_blocked)
                if rule.target != "ACCEPT":  # a closed port isn't served
                    found.setdefault(key, (each, rule.target))
        selected = [(each, chain) for each, chain in found.values() if not select or select(each)]

        is_many = self._tool.backend is Backend.NFT and len(selected) > _MAX_LISTED_DESTINATIONS
        nat = self._dump(family, "nat") if is_many else self._table(family, "nat")
        nat.load([chain for _, chain in selected], chain_names.is_service_chain)
        endpoint_rules = functools.cache(nat.endpoint_rules)
        shares_of = functools.cache(lambda chain: shares(endpoint_rules(chain)))
        return [
            replace(
                destination,
                algorithm=nat.algorithm(target),
                has_affinity=any(
                    map(has_affinity, map(endpoint_rules, nat.balancing_chains(target)))
                ),
                **{
                    "local_endpoints" if chain.startswith(SVL) else "endpoints": shares_of(chain)
                    for chain in nat.balancing_chains(target)
                },
            )
            for destination, target in selected
        ]

    def serves_node_ports_on(self, ip: str) -> bool:
        """Return whether KUBE-SERVICES sends packets for a loopback IP to KUBE-NODEPORTS."""
        nat = self._table(Family.of(ip), "nat")
        nat.load([SERVICES], _is_dispatch_chain)
        jumps = (rule.line for rule in nat.rules(SERVICES) if rule.target == chain_names.NODEPORTS)
        return any(" -d " not in line or f"{SERVICES} -d {ip}/" in line for line in jumps)

    def restricted_ips(self, family: Family) -> set[str]:
        """Return the IPs whose dispatch rules jump to a KUBE-FW chain."""
        rules = self._table(family, "nat").dispatch_rules(SERVICES)
        return {ip for _, (_, ip, _), rule in rules if rule.target.startswith(FW)}

    def listing(self, family: Family, service: str) -> list[str]:
        """Return the port's rules in the nat table, followed by those in the filter table."""
        nat = self._table(family, "nat")
        rules = _rules_of(service, nat, [SERVICES])
        nat.load([rule.target for rule in rules], chain_names.is_service_chain)
        chains = {name: None for rule in rules for name in nat.reachable(rule.target, _CHAIN_ORDER)}
        for prefix in _CHAIN_ORDER:
            rules += [
                rule for name in chains if name.startswith(prefix) for rule in nat.rules(name)
            ]
        roots = chain_names.PROXY_FIREWALL, SERVICES, EXTERNAL_SERVICES
        rules += _rules_of(service, self._table(family, "filter"), roots)
        return [rule.line for rule in rules]

    def services(self, family: Family) -> dict[SocketAddress, str]:
        """Map each destination that has endpoints to its Service port."""
        dispatch = self._table(family, "nat").dispatch_rules(SERVICES)
        rules = [each for each in dispatch if each.rule.has_endpoints]
        return {each.destination: each.service for each in reversed(rules)}  # the first one wins

    def forget(self) -> None:
        """Discard what has been read."""
        self._table.cache_clear()


def _rules_of(service: str, table: Table, roots: Iterable[str]) -> list[_Rule]:
    dispatch = (each for root in roots for each in table.dispatch_rules(root))
    return [each.rule for each in dispatch if each.service == service]


def find_iptables_rules(backend: str, runner: Runner) -> IptablesReader | None:
    """Return a reader for the backend whose nat table has KUBE-SERVICES, or None if neither does.

    ``backend`` is ``auto``, or else the only backend to consider. If both have the chain, we pick
    the one that the agent would.
    """
    tools = [
        tool
        for tool in backend_choice.available_tools(runner)
        if backend in {"auto", tool.backend.value}
        and any(_has_services_chain(tool, family, runner) for family in Family)
    ]
    if len(tools) > 1:
        return IptablesReader(backend_choice.choose(backend, runner).tool, runner)
    return IptablesReader(tools[0], runner) if tools else None


def other_backend_with_rules(backend: str, family: Family, runner: Runner) -> str:
    """Return the backend that isn't ``backend`` if it has a Service proxy's chains, or else ""."""
    other = Backend(backend).other
    tool = backend_choice.installed(runner)[other]
    chains = backend_choice.readable_chains(tool, family, ["nat"], runner)
    return other.value if has_service_chains(chains) else ""


def _has_services_chain(tool: Tool, family: Family, runner: Runner) -> bool:
    if not tool.has_table(family, "nat"):
        return False
    if tool.backend is Backend.NFT:
        return bool(nftables_netlink.existing_chains(family, "nat", [SERVICES]))
    return Iptables(tool, family, runner=runner).chain("nat", SERVICES) is not None
