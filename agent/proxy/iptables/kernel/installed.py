"""Find the Services in onenth's or kube-proxy's rules, reading as few chains as possible.

The dispatch chains and their branches have every Service's addresses. The far more numerous chains
of the Services and their endpoints are only read for the addresses that the caller asks about.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator

from agent.addresses import Family, SocketAddress, canonical_addresses
from agent.errors import KernelError, PrivilegeError
from agent.linux.subprocess_runner import Runner
from agent.proxy.installed_rules import InstalledServices
from agent.proxy.iptables.kernel.backend_choice import Tool
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.rules import chain_names

#: The chains that match Services' addresses. The filter table has those without endpoints.
_ROOTS = {
    "nat": (chain_names.SERVICES, chain_names.NODEPORTS),
    "filter": (chain_names.SERVICES, chain_names.EXTERNAL_SERVICES),
}
#: Captures the IP (empty for a node port), protocol, port and target of a rule that matches traffic
#: to a Service. Such rules are recognized by a comment that starts with ``namespace/name``.
_DESTINATION = re.compile(
    r'(?:-d ([^\s/]+)(?:/32|/128)? )?-p (\w+) .*"[\w-]+/.* --dport (\d+) .*-j (\S+)'
)
_ENDPOINT_IP = re.compile(r" --to-destination \[?([\da-f.:]+)\]?:\d+")
#: Matches all the rules of one chain in a dump, and captures its name.
_CHAIN_RULES = re.compile(r"\n-A (KUBE-\S+) .*(?:\n-A \1 .*)*")


def read_services(tools: Iterable[Tool], family: Family, runner: Runner) -> InstalledServices:
    """Read the Services in each tool's backend. Raises KernelError on failure."""
    tables = [
        _Table(tool, family, runner, name)
        for tool in tools
        for name in _ROOTS
        if tool.has_table(family, name)
    ]
    return InstalledServices(
        {address for table in tables for address in table.targets},
        lambda addresses: {ip for table in tables for ip in table.endpoint_ips(addresses)},
    )


class _Table:
    """One table's Services. ``targets`` maps each address to the targets of its rules."""

    def __init__(self, tool: Tool, family: Family, runner: Runner, name: str) -> None:
        self._iptables = Iptables(tool, family, runner=runner)
        self._name = name
        self._saved = _save(tool, family, runner, name) if self._iptables.is_legacy else None
        self.targets: dict[SocketAddress, list[str]] = defaultdict(list)
        for rule in self._walk(_ROOTS[name], chain_names.is_tree_chain):
            if match := _DESTINATION.match(rule):
                ip, protocol, port, target = match.groups("")
                self.targets[protocol, canonical_addresses(ip), int(port)].append(target)

    def endpoint_ips(self, addresses: Collection[SocketAddress]) -> set[str]:
        """Return the IPs that the rules for ``addresses`` translate to."""
        targets = (target for address in addresses for target in self.targets.get(address, ()))
        follows = chain_names.is_service_chain
        matches = map(_ENDPOINT_IP.search, self._walk(filter(follows, targets), follows))
        return {canonical_addresses(match[1]) for match in matches if match}

    def _walk(self, roots: Iterable[str], follows: Callable[[str], bool]) -> Iterator[str]:
        """Yield the rules of ``roots``, and of the chains below them that ``follows`` accepts."""
        chains = set(roots)
        while chains:  # the kernel allows no loops
            rules = self._read(chains)
            yield from rules
            chains = set(filter(follows, (rule.rpartition("-j ")[2] for rule in rules)))

    def _read(self, chains: Collection[str]) -> list[str]:
        if (saved := self._saved) is None:
            listed = self._iptables.read_chains(self._name, chains)
            return [rule for rules in listed.values() for rule in rules]
        return [rule for name in chains for rule in saved.get(name, "").split(f"\n-A {name} ")[1:]]


def _save(tool: Tool, family: Family, runner: Runner, table: str) -> dict[str, str] | None:
    """Dump a legacy table, which can only be read as a whole, and split the text by chain.

    Returns None if the dump fails, as it does on another program's rule with an unknown extension.
    """
    try:
        dump = tool.save(family, runner, table=table)
    except PrivilegeError:
        return {}  # without CAP_NET_RAW, the agent leaves legacy alone
    except KernelError:
        return None
    return {match[1]: match[0] for match in _CHAIN_RULES.finditer(dump)}
