"""Data types for parsed nftables tables, rules, statements and expressions.

Names follow libnftables-json(5). Only constructs that affect a packet's path have their own types.
Everything else is a ``NamedStatement`` or an ``UnknownExpression``.
"""

from __future__ import annotations

import msgspec

from agent.diagnostics.trace.path import HOOKS

# Expressions -------------------------------------------------------------------------------


class Prefix(msgspec.Struct, frozen=True):
    """A CIDR such as ``10.0.0.0/8``, with its first and last addresses as integers."""

    text: str
    first: int
    last: int


class Range(msgspec.Struct, frozen=True):
    """An inclusive range, such as ``30000-32767``."""

    first: Expression
    last: Expression


class Concatenation(msgspec.Struct, frozen=True, gc=False):
    """Several fields as one value, such as ``ip daddr . tcp dport``."""

    parts: tuple[Expression, ...]


class Payload(msgspec.Struct, frozen=True):
    """A packet header field, such as ``tcp dport``."""

    protocol: str
    field: str


class MetaKey(msgspec.Struct, frozen=True):
    """A packet metadata field, such as ``meta mark``."""

    key: str


class ConntrackKey(msgspec.Struct, frozen=True):
    """A field of the packet's conntrack entry, such as ``ct state``."""

    key: str
    direction: str = "original"


class RouteLookup(msgspec.Struct, frozen=True):
    """A lookup in the routing table, such as ``fib daddr type``."""

    flags: frozenset[str]
    result: str


class RandomNumber(msgspec.Struct, frozen=True):
    """A ``numgen``, ``jhash`` or ``symhash`` expression, as indicated by ``name``.

    It evaluates to a number from ``offset`` to ``offset + modulus - 1``. For ``jhash``, ``hashed``
    is the input, and a ``seed`` of None means that the kernel picks a random seed.
    """

    name: str
    modulus: int
    offset: int = 0
    hashed: Expression | None = None
    seed: int | None = None


class BinaryOperation(msgspec.Struct, frozen=True):
    """A bitwise operation: ``&``, ``|``, ``^``, ``<<`` or ``>>``."""

    operator: str
    operands: tuple[Expression, ...]


class SetReference(msgspec.Struct, frozen=True):
    """A reference to a named set or map, written ``@name``. ``name`` excludes the ``@``."""

    name: str


class AnonymousSet(msgspec.Struct, frozen=True, eq=False):
    """A set or map written inline in a rule, such as ``{ 80, 443 }``."""

    elements: tuple[SetElement, ...]


class MapLookup(msgspec.Struct, frozen=True):
    """An expression such as ``ip daddr map @name``, which yields the matching element's data."""

    key: Expression
    map: SetReference | AnonymousSet


class UnknownExpression(msgspec.Struct, frozen=True):
    """An expression that onenth can't evaluate, such as ``socket``."""

    name: str


class Verdict(msgspec.Struct, frozen=True, gc=False):
    """A verdict such as ``accept``, in a rule or a map. ``chain`` is the jump or goto target."""

    name: str
    chain: str = ""


#: Any expression. Literals are a plain ``int`` (numbers) or ``str`` (addresses and names).
Expression = (
    int
    | str
    | Prefix
    | Range
    | Concatenation
    | Payload
    | MetaKey
    | ConntrackKey
    | RouteLookup
    | RandomNumber
    | BinaryOperation
    | SetReference
    | AnonymousSet
    | MapLookup
    | UnknownExpression
    | Verdict
)


class SetElement(msgspec.Struct, frozen=True, gc=False):
    """An element of a set or map. In a set, ``data`` is None. The key ``*`` matches anything."""

    key: Expression
    data: Expression | None = None
    comment: str = ""


# Statements --------------------------------------------------------------------------------


class Comparison(msgspec.Struct, frozen=True):
    """A match such as ``tcp dport != 80``.

    The operator either compares values (``==``, ``!=``, ``<`` and so on) or tests flags: ``in``
    matches if any of the given flags is set, and ``!`` if none is.
    """

    left: Expression
    operator: str
    right: Expression


class VerdictMap(msgspec.Struct, frozen=True):
    """A ``vmap`` statement, which looks up a key and applies the resulting verdict."""

    lookup: MapLookup


class Mangle(msgspec.Struct, frozen=True):
    """A statement that sets a packet or conntrack field, such as ``meta mark set 1``."""

    key: Expression
    value: Expression


class Nat(msgspec.Struct, frozen=True):
    """``dnat``, ``snat`` or ``redirect``. ``family`` is ``ip``, ``ip6``, or empty for both."""

    name: str
    family: str = ""
    address: Expression | None = None
    port: Expression | None = None


class SetUpdate(msgspec.Struct, frozen=True):
    """An ``add`` or ``update`` statement, which inserts an element into a named set.

    ``timeout`` is the element's lifetime in seconds, or 0 to use the set's default.
    """

    set: str
    timeout: int = 0


class NamedStatement(msgspec.Struct, frozen=True):
    """A statement whose arguments are ignored, such as ``counter`` or ``masquerade``."""

    name: str


Statement = Comparison | VerdictMap | Verdict | Mangle | Nat | SetUpdate | NamedStatement

#: The ``NamedStatement`` name for a jump to an inline chain, ``jump { ... }``, which nft can't
#: represent in JSON.
ANONYMOUS_CHAIN = "anonymous chain"


# Tables ------------------------------------------------------------------------------------


class ListedRule(msgspec.Struct, frozen=True):
    """A rule with its 1-based position in the chain. ``text`` is empty if only JSON was read."""

    number: int
    text: str
    statements: tuple[Statement, ...]
    comment: str = ""


class Hook(msgspec.Struct, frozen=True):
    """A base chain's hook settings. ``name`` (such as ``input``) and ``policy`` are lowercase."""

    name: str
    priority: int
    policy: str
    is_nat: bool


class ListedSet(msgspec.Struct, frozen=True):
    """A named set or map. ``timeout`` is the default element lifetime in seconds, or 0 for none."""

    elements: tuple[SetElement, ...] = ()
    timeout: int = 0


class ListedTable(msgspec.Struct):
    """A table parsed from the output of ``nft list``.

    Attributes:
        family: ``ip``, ``ip6``, ``inet``, ``bridge`` and so on.
        handle: The kernel's ID for the table. Tables created later have higher handles.
        chains: The rules, by chain name. An empty base chain appears only in ``hooks``.
        hooks: The hook of each base chain, by chain name.
        sets: The sets and maps, by name.
    """

    family: str
    name: str
    handle: int
    is_dormant: bool = False
    chains: dict[str, list[ListedRule]] = {}
    hooks: dict[str, Hook] = {}
    sets: dict[str, ListedSet] = {}

    @property
    def full_name(self) -> str:
        """Family and name, such as ``ip onenth``."""
        return f"{self.family} {self.name}"

    def remove_iptables_hooks(self) -> None:
        """Remove iptables' built-in chains, such as ``INPUT``, from ``hooks``.

        nft can't print iptables-nft's rules in full, so packet traces must not enter these chains.
        """
        self.hooks = {name: hook for name, hook in self.hooks.items() if name not in HOOKS}

    def elements(self, *names: str) -> list[SetElement]:
        """Return the combined elements of the named sets and maps, skipping missing ones."""
        sets = (self.sets[name] for name in names if name in self.sets)
        return [element for listed in sets for element in listed.elements]

    def statements(self) -> list[tuple[str, Statement]]:
        """Return ``(chain name, statement)`` for every statement in the table."""
        return [
            (chain, statement)
            for chain, rules in self.chains.items()
            for rule in rules
            for statement in rule.statements
        ]
