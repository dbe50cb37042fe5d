"""Inspect nftables over netlink, and delete or reactivate tables.

``iptables-nft-save`` prints every rule, which takes seconds for a large table. Listing chain names
takes a tenth of that.

Everything here operates on the calling thread's network namespace. Unless noted otherwise,
functions raise PrivilegeError without CAP_NET_ADMIN, and NetlinkError if the kernel rejects a
request or concurrent changes interrupt a dump. On a kernel without nf_tables, checks for a table's
existence report it as missing.

Large dumps and frequent requests use our own ``NetlinkSocket`` for speed, rather than pyroute2.
The message format is defined in ``linux/netfilter/nf_tables.h``.
"""

import contextlib
import errno
import math
import socket
from collections.abc import Iterable, Iterator
from functools import partial

import msgspec
from pyroute2.nftables.main import NFTables

from agent.addresses import PROTOCOL_NAMES, Family, SocketAddress, canonical_addresses
from agent.errors import (
    DumpInterruptedError,
    KernelError,
    NetlinkError,
    PrivilegeError,
    UnsupportedError,
)
from agent.linux.netlink import (
    FAMILIES,
    NetlinkSocket,
    attribute,
    decode_string,
    messages,
    nested_values,
    string,
    values,
)
from agent.linux.nftables_outline import ChainOutline, TableOutline
from agent.linux.pyroute2_query import query

_SUBSYSTEM = 10 << 8
_GET_TABLE = _SUBSYSTEM | 1
_DELETE_TABLE = _SUBSYSTEM | 2
_GET_CHAIN = _SUBSYSTEM | 4
_GET_RULE = _SUBSYSTEM | 7
_GET_SET = _SUBSYSTEM | 10
_GET_ELEMENTS = _SUBSYSTEM | 13
_GET_GENERATION = _SUBSYSTEM | 16
_GET_OBJECT = _SUBSYSTEM | 19

_TABLE_NAME = 1
_TABLE_FLAGS = 2
_TABLE_HANDLE = 4
_DORMANT = 1
_CHAIN_TABLE = 1
_CHAIN_HANDLE = 2
_CHAIN_NAME = 3
_CHAIN_HOOK = 4
_CHAIN_POLICY = 5
_CHAIN_USE = 6
_NF_DROP = bytes(4)
_POLICY_HEADER = attribute(_CHAIN_POLICY, _NF_DROP).removesuffix(_NF_DROP)
_RULE_TABLE = 1
_RULE_CHAIN = 2
_RULE_HANDLE = 3
_RULE_EXPRESSIONS = 4
_RULE_USERDATA = 7
_GENERATION_ID = 1
_SET_TABLE = 1
_SET_NAME = 2
_SET_ELEMENTS = 3
_LIST_ELEMENT = 1
_ELEMENT_KEY = 1
_ELEMENT_DATA = 2
_ELEMENT_FLAGS = 3
_ELEMENT_EXPIRATION = 5
_ELEMENT_USERDATA = 6
_ELEMENT_EXPRESSION = 7
_DATA_VALUE = 1
_OBJECT_TABLE = 1
_OBJECT_NAME = 2
_OBJECT_TYPE = 3
_OBJECT_DATA = 4
_COUNTER_TYPE = 1
_COUNTER_PACKETS = 2
_EXPRESSION_NAME = 1
_EXPRESSION_DATA = 2
_IMMEDIATE_DATA = 2
_DATA_VERDICT = 2
_VERDICT_CODE = 1
_VERDICT_CHAIN = 2
_VERDICTS = {0: "drop", 1: "accept", -1: "continue", -3: "jump", -4: "goto", -5: "return"}

#: An expression's name, such as ``counter``, and its attributes.
Expression = tuple[str, dict[int, bytes]]

#: The explanation to show users when ``is_missing`` returns True.
NO_NFTABLES_MESSAGE = "this kernel has no nf_tables (CONFIG_NF_TABLES)"
IPTABLES_TABLES = ("raw", "mangle", "nat", "filter", "security")
#: The netfilter IP hooks, spelled like iptables' built-in chains.
HOOKS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")


class Element(msgspec.Struct, frozen=True, gc=False):
    """An element of a set or map. Its fields are decoded on demand, as a set can be large."""

    attributes: dict[int, bytes]

    @property
    def key(self) -> bytes:
        """The key, in the kernel's format."""
        return decode_constant(self.attributes.get(_ELEMENT_KEY, b""))

    @property
    def value(self) -> bytes:
        """The value, in the kernel's format. Empty in a set or a verdict map."""
        return decode_constant(self.attributes.get(_ELEMENT_DATA, b""))

    @property
    def verdict(self) -> str:
        """The value in a verdict map, as in ``decode_verdict``."""
        return decode_verdict(self.attributes[_ELEMENT_DATA])

    @property
    def comment(self) -> str:
        """The comment, or "" if there is none."""
        return _decode_comment(self.attributes.get(_ELEMENT_USERDATA, b""))

    @property
    def ttl(self) -> float:
        """The seconds until the element expires, or 0 if it has no timeout."""
        return int.from_bytes(self.attributes.get(_ELEMENT_EXPIRATION, b""), "big") / 1000

    @property
    def packets(self) -> int:
        """The value of the element's counter, or 0 if it has none."""
        if _ELEMENT_EXPRESSION not in self.attributes:
            return 0
        _, counter = _decode_expression(self.attributes[_ELEMENT_EXPRESSION])
        return int.from_bytes(counter.get(_COUNTER_PACKETS, b""), "big")

    @property
    def ends_interval(self) -> bool:
        """Whether the key is the one after an interval's last, rather than a member of the set."""
        return _ELEMENT_FLAGS in self.attributes


def is_missing() -> bool:
    """Return whether the kernel has no nf_tables support. False if we lack privileges to check."""
    try:
        with NetlinkSocket() as channel:
            generation(channel)
    except NetlinkError as error:
        return _lacks_subsystem(error)
    except PrivilegeError:
        pass
    return False


def _lacks_subsystem(error: NetlinkError) -> bool:
    """Return whether the error from a well-formed request means that nf_tables is unavailable.

    The kernel returns EINVAL for an unknown nfnetlink subsystem (see ``nfnetlink_rcv_msg``).
    """
    return isinstance(error, UnsupportedError) or error.number == errno.EINVAL


def is_readable() -> bool:
    """Return whether this process may read nftables, which needs the same privilege as writing."""
    with contextlib.suppress(KernelError), NetlinkSocket() as channel:
        generation(channel)
        return True
    return False


def generation(channel: NetlinkSocket) -> int:
    """Return the ruleset's generation ID, which each transaction increments."""
    (reply,) = channel.request("reading the generation", 0, _GET_GENERATION)
    return int.from_bytes(values(reply)[_GENERATION_ID], "big")


def outline(
    channel: NetlinkSocket, family: Family, table: str, chains: Iterable[str]
) -> TableOutline:
    """Read a table's handle, and the policy and the rules' handles of each of the named chains."""
    outlines = {}
    for name in chains:
        body = string(_CHAIN_TABLE, table) + string(_CHAIN_NAME, name)
        if chain := _look_up(channel, name, family, _GET_CHAIN, body):
            body = string(_RULE_TABLE, table) + string(_RULE_CHAIN, name)
            data = channel.dump_despite_changes(
                f"reading {name}", FAMILIES[family], _GET_RULE, body
            )
            handles = dict.fromkeys(values(rule)[_RULE_HANDLE] for rule in messages(data))
            outlines[name] = ChainOutline(chain.get(_CHAIN_POLICY) == _NF_DROP, tuple(handles))
    return TableOutline(_active_handle(_request_table(channel, family, table)), outlines)


def chain_names(family: Family, table: str) -> set[str]:
    """Return the names of a table's chains, or an empty set if the table doesn't exist."""
    return set(use_counts(family, table))


def use_counts(family: Family, table: str) -> dict[str, int]:
    """Map each of a table's chains to its number of rules plus the number of jumps to it.

    A goto and an element of a verdict map count as jumps.
    """
    return _use_counts(_chains_in(family, table))


def regular_chains(family: Family, table: str) -> dict[str, int]:
    """Map each of a table's chains that isn't a base chain to its handle."""
    return {
        decode_string(chain[_CHAIN_NAME]): int.from_bytes(chain[_CHAIN_HANDLE], "big")
        for chain in _chains_in(family, table)
        if _CHAIN_HOOK not in chain
    }


def _chains_in(family: Family, table: str) -> Iterator[dict[int, bytes]]:
    wanted = table.encode() + b"\0"
    chains = (values(message) for message in _dump_chains(family) if wanted in message)
    return (each for each in chains if each.get(_CHAIN_TABLE) == wanted and _CHAIN_NAME in each)


def use_counts_of(family: Family, table: str, chains: Iterable[str]) -> dict[str, int]:
    """Like ``use_counts``, for those of ``chains`` that exist. It reads no others."""
    bodies = (string(_CHAIN_TABLE, table) + string(_CHAIN_NAME, name) for name in chains)
    action = f"looking up chains of {table}"
    with NetlinkSocket() as channel:
        found = channel.look_up(action, FAMILIES[family], _GET_CHAIN, bodies)
    return _use_counts(map(values, found))


def _use_counts(chains: Iterable[dict[int, bytes]]) -> dict[str, int]:
    return {
        decode_string(chain[_CHAIN_NAME]): int.from_bytes(chain.get(_CHAIN_USE, b""), "big")
        for chain in chains
    }


def _dump_chains(family: Family) -> Iterator[bytes]:
    """Yield at least one message for each chain. The kernel can't limit this dump to a table."""
    action = f"listing chains of {family.value}"
    with NetlinkSocket() as channel:
        return messages(channel.dump_despite_changes(action, FAMILIES[family], _GET_CHAIN))


def has_active_rules(family: Family, table: str) -> bool:
    """Return whether a table exists, isn't dormant, and has at least one rule in a base chain."""
    if active_table_handle(family, table) is None:
        return False
    # Only base chains have a policy. Don't decode the others, of which there can be thousands.
    chains = (values(message) for message in _dump_chains(family) if _POLICY_HEADER in message)
    return any(
        jumps(family, table, decode_string(chain[_CHAIN_NAME]))
        for chain in chains
        if _CHAIN_HOOK in chain and decode_string(chain[_CHAIN_TABLE]) == table
    )


def set_names(family: Family, table: str, *, anonymous: bool = False) -> set[str]:
    """Return the names of a table's sets and maps, if it exists, and optionally anonymous ones."""
    action = f"listing sets of {family.value} {table}"
    body = string(_SET_TABLE, table)
    try:
        with NetlinkSocket() as channel:
            data = channel.dump_despite_changes(action, FAMILIES[family], _GET_SET, body)
    except NetlinkError as error:
        if error.number != errno.ENOENT:
            raise
        return set()
    names = {decode_string(values(message)[_SET_NAME]) for message in messages(data)}
    return {name for name in names if anonymous or not name.startswith("__")}


def set_keys(family: Family, table: str, name: str, limit: float = math.inf) -> set[bytes]:
    """Return the keys of a set or map, but stop once there are ``limit``. A missing set has none.

    The time grows with the square of the count, because the kernel starts each part of a dump by
    skipping the earlier ones. A dump can miss an element while the kernel resizes the set.
    """
    keys: set[bytes] = set()
    for element in read_elements(family, table, name):
        keys.add(element.key)
        if len(keys) >= limit:
            break
    return keys


def read_elements(family: Family, table: str, name: str) -> Iterator[Element]:
    """Yield the elements of a set or map, some perhaps twice. A missing set has none."""
    with NetlinkSocket() as channel:
        yield from dump_elements(channel, family, table, name, retries=True)


def dump_elements(
    channel: NetlinkSocket, family: Family, table: str, name: str, *, retries: bool
) -> Iterator[Element]:
    """Like ``read_elements``. The socket can't be reused if the caller stops early.

    The kernel marks a dump as interrupted if any nftables table changes while it runs. Without
    ``retries``, it isn't repeated in that case, so it may miss elements.
    """
    dump = channel.stream_despite_changes if retries else channel.dump
    action = f"reading the {family.value} set {table} {name}"
    try:
        for part in dump(action, FAMILIES[family], _GET_ELEMENTS, set_selector(table, name)):
            yield from _decode_elements(messages(part))
    except NetlinkError as error:
        if error.number != errno.ENOENT and not isinstance(error, DumpInterruptedError):
            raise


def has_element(family: Family, table: str, name: str, key: bytes) -> bool:
    """Return whether a set or map exists and has ``key``, which is in the kernel's format."""
    with NetlinkSocket() as channel:
        return bool(find_elements(channel, family, table, name, [key]))


def find_elements(
    channel: NetlinkSocket, family: Family, table: str, name: str, keys: Iterable[bytes]
) -> list[Element]:
    """Look up keys in a set or map, and return the elements that exist."""
    selector = set_selector(table, name)

    def request(key: bytes) -> bytes:
        element = attribute(_DATA_VALUE, key)
        for kind in (_ELEMENT_KEY, _LIST_ELEMENT, _SET_ELEMENTS):
            element = attribute(kind, element, nested=True)
        return selector + element

    action = f"reading the {family.value} set {table} {name}"
    replies = channel.look_up(action, FAMILIES[family], _GET_ELEMENTS, map(request, keys))
    return list(_decode_elements(replies))


def set_selector(table: str, name: str) -> bytes:
    """Encode the attributes that name a set or map in a request."""
    return string(_SET_TABLE, table) + string(_SET_NAME, name)


def _decode_elements(replies: Iterable[bytes]) -> Iterator[Element]:
    for reply in replies:
        for element in nested_values(values(reply).get(_SET_ELEMENTS, b"")):
            yield Element(values(element, 0))


def decode_address(family: Family, key: bytes) -> SocketAddress:
    """Decode a key of the form ``[IP .] protocol . port``, in fields padded to 4 bytes."""
    ip = canonical_addresses(socket.inet_ntop(FAMILIES[family], key[:-8])) if key[:-8] else ""
    return PROTOCOL_NAMES.get(key[-8], ""), ip, int.from_bytes(key[-4:-2])


def active_table_handle(family: Family, table: str) -> int | None:
    """Return the kernel's handle for a table, or None if the table is missing or dormant."""
    return _active_handle(_get_table(family, table))


def _active_handle(attributes: dict[int, bytes]) -> int | None:
    if not attributes or _has_dormant_flag(attributes):
        return None
    return int.from_bytes(attributes.get(_TABLE_HANDLE, b""), "big")


def is_dormant(family: Family, table: str) -> bool:
    """Return whether a table exists but is dormant, meaning that its chains see no packets."""
    return _has_dormant_flag(_get_table(family, table))


def _has_dormant_flag(table: dict[int, bytes]) -> bool:
    return bool(int.from_bytes(table.get(_TABLE_FLAGS, b""), "big") & _DORMANT)


def _get_table(family: Family, table: str) -> dict[int, bytes]:
    """Return a table's attributes, or an empty dict if the table or nf_tables itself is missing."""
    try:
        with NetlinkSocket() as channel:
            return _request_table(channel, family, table)
    except NetlinkError as error:
        if not _lacks_subsystem(error):
            raise
        return {}


def _request_table(channel: NetlinkSocket, family: Family, table: str) -> dict[int, bytes]:
    return _look_up(channel, table, family, _GET_TABLE, string(_TABLE_NAME, table))


def activate_table(family: Family, table: str) -> None:
    """Reactivate a dormant table by clearing its flags, which no iptables command can do."""
    # Pass these as a dict, because pyroute2 would mistake a ``flags`` keyword argument for the
    # netlink header's flags.
    attributes = {"name": table, "flags": 0}
    query(
        f"reactivating the dormant table {table}",
        partial(NFTables, nfgen_family=FAMILIES[family]),
        lambda sock: sock.table("add", kwarg=attributes),
    )


def rule_expressions(family: Family, table: str, chain: str) -> list[list[Expression]]:
    """Return the expressions of each rule in a chain. A missing chain has no rules."""
    names = string(_RULE_TABLE, table) + string(_RULE_CHAIN, chain)
    with NetlinkSocket() as channel:
        data = channel.dump_all(f"reading chain {chain}", FAMILIES[family], _GET_RULE, names)
    lists = (values(rule).get(_RULE_EXPRESSIONS, b"") for rule in messages(data))
    return [list(map(_decode_expression, nested_values(items))) for items in lists]


def _decode_expression(item: bytes) -> Expression:
    """Decode an expression of a rule or an element."""
    expression = values(item, 0)
    data = values(expression.get(_EXPRESSION_DATA, b""), 0)
    return decode_string(expression[_EXPRESSION_NAME]), data


def _decode_comment(userdata: bytes) -> str:
    """Return the comment of a rule or an element, or "" if it has none."""
    # libnftnl stores a comment as a type byte, a length byte and a NUL-terminated string.
    return decode_string(userdata[2:].partition(b"\0")[0])


def decode_constant(data: bytes) -> bytes:
    """Unwrap a constant. The result is empty if ``data`` holds a verdict instead."""
    return values(data, 0).get(_DATA_VALUE, b"")


def decode_verdict(data: bytes) -> str:
    """Spell a verdict like nft, as in ``jump CHAIN``. Empty if ``data`` holds a constant."""
    verdict = values(values(data, 0).get(_DATA_VERDICT, b""), 0)
    if not verdict:
        return ""
    code = _VERDICTS.get(int.from_bytes(verdict[_VERDICT_CODE], "big", signed=True), "[verdict]")
    return f"{code} {decode_string(verdict[_VERDICT_CHAIN])}" if _VERDICT_CHAIN in verdict else code


def has_table(family: Family, table: str) -> bool:
    """Return whether a table exists, even if dormant. False on a kernel without nf_tables."""
    return bool(_get_table(family, table))


def delete_table(family: Family, table: str) -> None:
    """Delete a table and its contents. Raises NetlinkError if the table doesn't exist."""
    action = f"deleting the {family.value} table {table}"
    with NetlinkSocket() as channel:
        channel.commit(action, FAMILIES[family], [(_DELETE_TABLE, string(_TABLE_NAME, table))])


def rule_comments(family: Family, table: str) -> dict[str, list[str]]:
    """Map each nonempty chain to its rules' comments, in order, with "" for an uncommented rule.

    This reads every rule, so use it only for small tables.
    """
    action = f"reading {family.value} {table}"
    body = string(_RULE_TABLE, table)
    with NetlinkSocket() as channel:
        data = channel.dump_despite_changes(action, FAMILIES[family], _GET_RULE, body)

    # A change during the dump can make a rule appear twice.
    rules = {rule[_RULE_HANDLE]: rule for rule in map(values, messages(data))}
    comments: dict[str, list[str]] = {}
    for rule in rules.values():
        comment = _decode_comment(rule.get(_RULE_USERDATA, b""))
        comments.setdefault(decode_string(rule[_RULE_CHAIN]), []).append(comment)
    return comments


def existing_chains(family: Family, table: str, chains: Iterable[str]) -> set[str]:
    """Return those of ``chains`` that exist. For a sample, this is faster than ``chain_names``."""
    return set(use_counts_of(family, table, chains))


def jumps(family: Family, table: str, chain: str) -> list[str | None] | None:
    """Return the jump target of each rule in a chain, with None for a rule that doesn't jump.

    Returns None if the chain doesn't exist. This works even if another program has added a native
    nft rule that iptables can't print.
    """
    if not existing_chains(family, table, [chain]):
        return None
    return [_jump_target(rule) for rule in rule_expressions(family, table, chain)]


def _jump_target(rule: Iterable[Expression]) -> str | None:
    for name, data in rule:
        verdict = decode_verdict(data[_IMMEDIATE_DATA]) if name == "immediate" else ""
        if verdict.startswith("jump "):
            return verdict.removeprefix("jump ")
    return None


def read_counter(families: Iterable[Family], table: str, counter: str) -> float | None:
    """Return a named counter's packet count, summed over the given IP families.

    Families in which the counter can't be read are skipped. Returns None if that leaves none.
    """
    tables = []
    for family in families:
        with contextlib.suppress(KernelError), NetlinkSocket() as channel:
            tables.append(all_counters(channel, family, table))
    packets = [counters[counter] for counters in tables if counter in counters]
    return float(sum(packets)) if packets else None


def all_counters(channel: NetlinkSocket, family: Family, table: str) -> dict[str, int]:
    """Map each named counter in a table to its packet count."""
    body = string(_OBJECT_TABLE, table) + attribute(_OBJECT_TYPE, _COUNTER_TYPE.to_bytes(4, "big"))
    data = channel.dump_all(f"reading counters of {table}", FAMILIES[family], _GET_OBJECT, body)
    counters = {}
    for counter in map(values, messages(data)):
        packets = values(counter[_OBJECT_DATA], 0)[_COUNTER_PACKETS]
        counters[decode_string(counter[_OBJECT_NAME])] = int.from_bytes(packets, "big")
    return counters


def _look_up(
    channel: NetlinkSocket, name: str, family: Family, kind: int, body: bytes
) -> dict[int, bytes]:
    """Return an object's attributes, which are empty if it doesn't exist."""
    replies = channel.look_up(f"looking up {name}", FAMILIES[family], kind, [body])
    return values(replies[0]) if replies else {}
