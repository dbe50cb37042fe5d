"""Work out which Service each iptables rule and chain belongs to, using only the rules.

A *dispatch rule* matches a packet to its Service port, in a *dispatch chain* such as KUBE-SERVICES.
Both kube-proxy and onenth put the Service port's name in that rule's comment. The rule jumps to a
chain whose name ends in a hash, and the same hash identifies the port's other chains.

onenth can split a long dispatch chain into a *dispatch tree* of shorter chains, called branches.
"""

from __future__ import annotations

import functools
import re
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.service_index import destination_text
from agent.diagnostics.iptables.tables import comment_of, find_match, target_name
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.syntax.rule import Destination, DestinationPort, Protocol
from agent.state.addresses import canonical_addresses
from agent.state.model import Algorithm

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from agent.diagnostics.iptables.tables import Tables
    from agent.modes.iptables.syntax.save_parser import Chain, Entry

#: Matches ``namespace/name[:port]``. Before 1.19, kube-proxy kept the colon for unnamed ports.
_SERVICE = re.compile(r"(?<!\S)([a-z0-9][a-z0-9.-]*/[a-z0-9][a-z0-9.-]*(?::[a-z0-9-]+)?):?(?!\S)")
_HASH_LENGTH = 16
#: The longest path from a dispatch rule to an endpoint: KUBE-FW, KUBE-EXT, KUBE-SVC, KUBE-SEP.
_MAX_JUMPS = 4
#: The top-level dispatch chains of each table.
DISPATCH_CHAINS = {
    "nat": (chain_names.SERVICES, chain_names.NODEPORTS),
    "filter": (
        chain_names.SERVICES,
        chain_names.EXTERNAL_SERVICES,
        chain_names.NODEPORTS,
        chain_names.PROXY_FIREWALL,
    ),
}


class IndexedRule(NamedTuple):
    """A dispatch rule, with its location and the destination that it matches.

    Attributes:
        root: The top-level dispatch chain, such as KUBE-SERVICES.
        chain: The chain that contains the rule: ``root`` or one of its branches.
        service: ``namespace/name:port``, or empty if the comment doesn't name a Service port.
        purpose: The rest of the comment, such as ``cluster IP``.
        protocol: The matched protocol, or empty for any.
        address: The matched destination IP or CIDR, or empty for any, as with a node port.
        port: The matched destination port, or 0 for any.
        target: A chain name, or a verdict such as REJECT.
        is_external: Whether this is an entry point for external clients, such as a node port.
    """

    table: str
    root: str
    chain: str
    entry: Entry
    service: str
    purpose: str
    protocol: str
    address: str
    port: int
    target: str
    is_external: bool

    @property
    def destination(self) -> str:
        """The destination for display, such as ``10.96.0.1:80/tcp`` or ``node port 30080/tcp``."""
        return destination_text(self.protocol, self.address, self.port)


class RuleIndex:
    """Looks up Service ports and endpoints in one IP family's rules.

    Attributes:
        dispatch_rules: The rules of all dispatch chains and their branches, in order, except for
            the jumps between those chains.
        has_proxy_rules: Whether a KUBE-SERVICES or KUBE-NODEPORTS chain exists.
        has_tree: Whether any dispatch tree branch exists.
    """

    def __init__(self, tables: Tables) -> None:
        self.tables = tables
        self.has_proxy_rules = any(
            chain_names.SERVICES in chains or chain_names.NODEPORTS in chains
            for chains in tables.tables.values()
        )
        self.has_tree = any(
            chain_names.is_tree_chain(name) for chains in tables.tables.values() for name in chains
        )

        self.dispatch_rules: list[IndexedRule] = []
        for table, roots in DISPATCH_CHAINS.items():
            for root in roots:
                for chain in self._with_branches(table, root):
                    self.dispatch_rules += [
                        _read_dispatch_rule(table, root, chain=chain.name, entry=entry)
                        for entry in chain.entries
                        if not _is_shared_jump(target_name(entry.rule.target))
                    ]

        self._services: dict[str, str] = {}
        for rule in self.dispatch_rules:
            if rule.service and chain_names.is_service_chain(rule.target):
                self._services.setdefault(name_hash(rule.target), rule.service)

    @property
    def has_old_layout(self) -> bool:
        """Whether the rules were written by kube-proxy 1.25 or older.

        The first sign is a KUBE-MARK-DROP chain, which the kubelet of those versions creates. That
        chain can survive an upgrade, so we also require one of these signs:

        - There is no KUBE-PROXY-FIREWALL chain, which newer proxies write.
        - A KUBE-FW chain is missing the comment-only rule that newer proxies end it with.
        """
        nat = self.tables.tables.get("nat", {})
        return "KUBE-MARK-DROP" in nat and (
            self.tables.chain("filter", chain_names.PROXY_FIREWALL) is None
            or any(
                name.startswith(chain_names.FW) and all(e.rule.target for e in chain.entries)
                for name, chain in nat.items()
            )
        )

    def _with_branches(self, table: str, root: str) -> Iterator[Chain]:
        """Yield a dispatch chain and then its branches, depth first in rule order."""
        seen: set[str] = set()
        pending = [root]
        while pending:
            name = pending.pop()
            chain = self.tables.chain(table, name)
            if chain is None or name in seen:
                continue
            seen.add(name)
            yield chain
            targets = [target_name(entry.rule.target) for entry in chain.entries]
            pending += reversed([name for name in targets if chain_names.is_tree_chain(name)])

    @functools.cached_property
    def _callers(self) -> dict[str, str]:
        """A map from each nat chain to the first chain that jumps to it, or to "" if none does."""
        chains = self.tables.tables.get("nat", {})
        callers = dict.fromkeys(chains, "")
        for name, chain in chains.items():
            for entry in chain.entries:
                target = entry.text[entry.text.rfind(" ") + 1 :]  # a jump's target comes last
                if callers.get(target) == "":
                    callers[target] = name
        return callers

    def service_of(self, chain: str) -> str:
        """Return the ``namespace/name:port`` that owns a chain, or an empty string if unknown."""
        if chain.startswith(chain_names.SEP):
            chain = self._callers.get(chain, "")
        return self._services.get(name_hash(chain), "")

    def endpoint_of(self, chain: str) -> str:
        """Return the ``ip:port`` that a KUBE-SEP chain DNATs to, or an empty string if none."""
        for entry in self.tables.entries("nat", chain):
            if destination := dnat_destination(entry):
                return destination
        return ""

    # Chains that the proxy deletes later -------------------------------------------------

    def is_pending_deletion(self, chain: str) -> bool:
        """Return whether a per-Service chain is unreachable and just waiting to be cleaned up.

        In a large cluster, kube-proxy and onenth only delete unused chains periodically. In a small
        cluster, unused chains are deleted immediately, so the result is always False.
        """
        for _ in range(_MAX_JUMPS):
            if not (self._is_large_cluster and chain_names.is_service_chain(chain)):
                return False
            chain = self._callers.get(chain, "")
            if not chain:
                return True
        return False

    @property
    def unused_endpoint_chains(self) -> int:
        """The number of removed endpoints whose chains are waiting for periodic cleanup."""
        unused = (chain for chain, caller in self._callers.items() if not caller)
        return sum(c.startswith(chain_names.SEP) and self.is_pending_deletion(c) for c in unused)

    @functools.cached_property
    def _is_large_cluster(self) -> bool:
        """Whether the proxy is in large-cluster mode, in which endpoint rules have no comments."""
        return any(
            name.startswith(chain_names.SEP)
            and self._callers[name]
            and chain.entries
            and not any("--comment " in entry.text for entry in chain.entries)
            for name, chain in self.tables.tables.get("nat", {}).items()
        )


def _read_dispatch_rule(table: str, root: str, chain: str, entry: Entry) -> IndexedRule:
    """Extract the Service port, destination and target from a rule in a dispatch chain."""
    rule = entry.rule
    comment = comment_of(rule)
    service = service_from_comment(comment)
    protocol = find_match(rule, Protocol)
    port = find_match(rule, DestinationPort)
    address = find_match(rule, Destination)
    target = target_name(rule.target)
    is_external = (
        target.startswith((chain_names.EXT, chain_names.FW))
        or root == chain_names.EXTERNAL_SERVICES
        or comment.endswith("external IP")
    )
    return IndexedRule(
        table=table,
        root=root,
        chain=chain,
        entry=entry,
        service=service,
        purpose=comment.removeprefix(service).strip(": "),
        protocol=protocol.protocol if protocol else "",
        address=address.cidr if address and not address.negated else "",
        port=port.port if port else 0,
        target=target,
        is_external=is_external,
    )


def _is_shared_jump(target: str) -> bool:
    return target == chain_names.NODEPORTS or chain_names.is_tree_chain(target)


def dnat_destination(entry: Entry) -> str:
    """Return the ``ip:port`` that a rule DNATs to, or an empty string if it isn't a DNAT rule."""
    _, option, rest = entry.text.partition("--to-destination ")
    return canonical_addresses(rest.partition(" ")[0]) if option else ""


def is_balancing_chain(chain: str) -> bool:
    """Return whether this is a KUBE-SVC or KUBE-SVL chain, which picks a connection's endpoint."""
    is_tree = chain_names.is_tree_chain(chain)  # branch names also start with KUBE-SVC-
    return chain.startswith((chain_names.SVC, chain_names.SVL)) and not is_tree


def infer_algorithm(rules: Iterable[str]) -> Algorithm | None:
    """Return the load-balancing algorithm that most of the rules use. A tie counts as random.

    Returns None if no rule has a ``statistic`` match, as when there is only one endpoint.
    """
    text = "\n".join(rules)
    round_robin = text.count("--mode nth ")
    random = text.count("--mode random ")
    if round_robin > random:
        return Algorithm.ROUND_ROBIN
    return Algorithm.RANDOM if random else None


def port_algorithm(tables: Tables, port_hash: str) -> Algorithm:
    """Infer a Service port's load-balancing algorithm, defaulting to random.

    ``port_hash`` is the hash at the end of the port's chain names.
    """
    chains = (chain_names.SVC + port_hash, chain_names.SVL + port_hash)
    rules = [entry.text for chain in chains for entry in tables.entries("nat", chain)]
    return infer_algorithm(rules) or Algorithm.RANDOM


def service_from_comment(comment: str) -> str:
    """Return the ``namespace/name[:port]`` in a rule comment, or an empty string if it has none."""
    match = _SERVICE.search(comment)
    return match[1] if match else ""


def name_hash(chain: str) -> str:
    """Return the hash suffix, which a Service port's SVC, SVL, EXT and FW chains all share."""
    return chain[-_HASH_LENGTH:]
