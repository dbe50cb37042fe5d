"""Turn the chains that need writing into operations for ``iptables-restore``.

Packets can see a table between any two operations, so the order never exposes a half-programmed
Service:

1. Static chains come first, because the Services' chains jump to them.
2. All chains of a Service form one operation. They are rewritten in place, so jumps to them stay
   valid. A Service with over 1,000 ports or sticky endpoints has several operations. No packet can
   tell, as it visits the chains of only one port, and those of its endpoints are never written
   last.
3. Each dispatch chain is written after the chains that it jumps to. A branch has all the rules for
   its prefix, so an updated branch works even while its parent is still outdated.
4. Missing jumps from built-in chains are inserted once their targets exist.
5. Unused chains are deleted last, when none of our rules jumps to them anymore. If another
   program's rule does, a partial sync fails. The full sync that follows only empties that chain,
   and its deletion is retried with backoff.
"""

import itertools
import secrets
from collections.abc import Collection, Iterable, Iterator, Sequence

from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.base_chains import CANARY_TABLES, BaseJump, base_jumps
from agent.proxy.iptables.rules.dispatch import ChainId, OwnedRules
from agent.proxy.iptables.rules.ruleset import ChainOwners, RuleSet
from agent.proxy.iptables.rules.service_chains import CompiledServicePort, NamedRules
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from agent.proxy.iptables.sync.starting_points import StartingPoints
from agent.proxy.sync.transactions import Operation
from agent.text import batched_by_length

TableOperation = Operation[TableUpdate]

#: A chain counts as at least this long. iptables-nft looks up each chain in its input, and starts
#: over if another program commits meanwhile, so a batch mustn't hold too many short or empty ones.
_MIN_CHAIN_CHARS = 250
#: A branch counts as more still. Many addresses make thousands of short ones, mostly in the filter
#: table, where a commit is cheap and that lookup is most of the cost.
_MIN_BRANCH_CHARS = 3500
#: For each rule, iptables-nft searches a list of all the chains in its input. A port has several
#: chains, so thousands of ports in one transaction would hold up all other Services.
#: A sticky endpoint counts as a port, because the kernel searches all ``xt_recent`` lists for each
#: of its rules, while it holds a lock that other programs need too.
_MAX_OPERATION_PORTS = 1000


def write_operations(
    rules: RuleSet, chains: ChainOwners, table: str, jumps: Sequence[BaseJump]
) -> Iterator[TableOperation]:
    """Yield operations to write those of ``chains`` that ``table`` needs, and insert ``jumps``."""
    for chain in rules.static_ids():
        if chain[0] == table and chain in chains:
            yield _shared_operation(chain, rules.shared(chain))

    for key in sorted(set(filter(None, chains.values()))) if table == "nat" else ():
        for desired in _chain_groups(rules.services.get(key, {}).values()):
            if outdated := {name: texts for name, texts in desired if (table, name) in chains}:
                yield _operation(TableUpdate(table, dict(outdated)), [key])

    for chain in rules.dispatch.in_write_order(chains):
        if chain[0] == table:
            yield _shared_operation(chain, rules.shared(chain))

    if lines := [f"-I {jump.source} {jump.rule}" for jump in jumps if jump.table == table]:
        yield _operation(TableUpdate(table, lines=lines))


def _chain_groups(ports: Iterable[CompiledServicePort]) -> Iterator[Iterable[NamedRules]]:
    """Divide the chains of a Service's ports among its operations."""
    groups = batched_by_length(
        ports, length=lambda port: len(port.client_sets) or 1, limit=lambda: _MAX_OPERATION_PORTS
    )
    for group in groups:
        desired = [chain for port in group for chain in port.chains]
        if (sticky := len(group[0].client_sets)) > _MAX_OPERATION_PORTS:  # then it is the only port
            yield from itertools.batched(desired[-sticky:], _MAX_OPERATION_PORTS, strict=False)
            del desired[-sticky:]
        yield desired


def unused_chains(rules: RuleSet, chains: ChainOwners) -> list[ChainId]:
    """Return those of ``chains`` that the agent should delete, because nothing needs them."""
    needed = rules.own_chains(set(filter(None, chains.values())))
    unused = (chain for chain in chains if chain not in needed and not rules.is_shared(chain))
    return sorted(chain for chain in unused if chain_names.is_deletable(chain[1]))


def flush_operations(table: str, chains: Iterable[str]) -> Iterator[TableOperation]:
    """Yield the operations that empty ``chains``, or create them if they don't exist."""
    return (_operation(TableUpdate(table, {name: ()})) for name in chains)


def deletion_operations(table: str, chains: Iterable[str]) -> Iterator[TableOperation]:
    """Yield operations to delete ``chains``. Flush them first, as they may jump to each other."""
    return (_operation(TableUpdate(table, {name: ()}, [f"-X {name}"])) for name in chains)


def render(rules: RuleSet) -> str:
    """Return the iptables-restore input that programs ``rules`` into empty tables."""
    chains = rules.chains(rules.services)
    texts = []
    for table in CANARY_TABLES:
        operations = write_operations(rules, chains, table, base_jumps(rules.node))
        update = TableUpdate.join([operation.update for operation in operations])
        texts.append(StartingPoints(rules).apply(update).text())
    return "".join(texts)


def _operation(update: TableUpdate, services: Collection[Key] = ()) -> TableOperation:
    return Operation(
        update, max(update.characters, _MIN_CHAIN_CHARS * len(update.chains)), services
    )


def _shared_operation(chain: ChainId, rules: OwnedRules) -> TableOperation:
    table, name = chain
    update = TableUpdate(table, {name: [text for _, text in rules]})
    services = {owner[0] for owner, _ in rules if owner}
    parts = _write_through_copy(table, name, rules) if services else None
    minimum = _MIN_BRANCH_CHARS if chain_names.is_tree_chain(name) else 0
    return Operation(update, max(update.characters, minimum), services, parts)


def _write_through_copy(table: str, chain: str, rules: OwnedRules) -> Iterator[TableOperation]:
    """Rewrite a dispatch chain that is too large for one transaction, without a gap in its rules.

    The copy gets a new name, because one that a failed sync has left behind may be handling
    traffic. The name looks like a branch's, so that a full sync or ``onenth cleanup`` deletes it.
    """
    copy = chain_names.tree_chain("copy", secrets.token_hex())

    def fill(name: str) -> Iterator[TableOperation]:
        for owner, text in rules:
            yield _operation(
                TableUpdate(table, lines=[f"-A {name} {text}"]), [owner[0]] if owner else ()
            )

    yield _operation(TableUpdate(table, {copy: ()}))
    yield from fill(copy)
    # Unlike a jump, a goto doesn't return to ``chain``, so the rules below it see no packets yet.
    yield _operation(TableUpdate(table, {chain: [f"-g {copy}"]}))
    yield from fill(chain)
    yield _operation(TableUpdate(table, lines=[f"-D {chain} 1", f"-F {copy}", f"-X {copy}"]))
