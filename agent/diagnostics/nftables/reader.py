"""Read a node's nftables rules, whoever wrote them, from the kernel or an ``nft list`` dump.

We can only parse nft's JSON format, and nft only prints JSON for rules that are loaded in a kernel.
To convert a text dump, a subprocess loads it into a new network namespace and lists it again (see
``relist``). The namespace has no connectivity and disappears when the subprocess exits.

onenth's *failover table*, whose rules help to retry failed connections, is always left out. It
doesn't affect where a connection's first packet goes.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.nftables.json_parser import parse_tables
from agent.diagnostics.trace.path import HOOKS
from agent.errors import ParseError, ReadError
from agent.kernel.nftables_netlink import active_tables
from agent.kernel.subprocess_runner import SubprocessRunner, find
from agent.modes.nftables.rules.chains import KUBE_PROXY_TABLE, TABLE
from agent.nft.listing import TABLE_TEXT
from agent.nft.runner import TIMEOUT, NftRunner, error_text, is_installed
from agent.state.model import FAILOVER_TABLE

if TYPE_CHECKING:
    from collections.abc import Collection

    from agent.diagnostics.nftables.rule import ListedTable
    from agent.diagnostics.reader_interface import KernelTables
    from agent.kernel.subprocess_runner import Runner
    from agent.state.model import Family

_RELIST_SCRIPT = f"import sys; sys.path = sys.argv[1:]; from {__name__} import relist; relist()"
_RULESET_START = re.compile(r'^table \w+ \S+ \{|\A\s*\{\s*"nftables"', re.MULTILINE)
#: The tables that iptables-nft uses. nft omits comments and some matches when printing their rules.
_IPTABLES_TABLES = ("raw", "mangle", "nat", "filter", "security")
_IPTABLES_CHAIN = re.compile(
    r'chain"?:? "?(?:KUBE-|(?:(?:PRE|POST)ROUTING|INPUT|FORWARD|OUTPUT)\b)'
)
#: Finds ``iif`` and ``oif`` in a dump, to replace them with ``iifname`` and ``oifname``. nft only
#: loads ``iif eth0`` if eth0 exists, and the temporary namespace has none of the node's interfaces.
#: In a ``fib`` expression, such as ``fib saddr . iif oif``, the keywords must not change, so the
#: regex matches the whole expression without capturing them.
_INTERFACE = re.compile(r"\bfib \w+(?: \. \w+)* \w+|(?<!\S)([io]if)(?!\S)")
#: Matches an ``include "file"`` statement, which would let a dump read local files. Doesn't match a
#: Service name at the end of a comment, as in ``comment "shop/include"``.
_INCLUDE = re.compile(r'(?<!\w[/:-])\binclude(?:\s|\\)*"')
#: Matches the parts of a dump that only apply to the machine it came from, and are removed before
#: loading it: table ownership flags, flowtable devices and element expiration times.
_MACHINE_STATE = re.compile(r"\bflags (?:owner|persist)[a-z, ]*|devices = \{[^}]*\}|expires \d\w+")


def read_tables(
    family: Family, known: KernelTables, runner: Runner
) -> tuple[list[ListedTable], list[str]]:
    """Read the kernel's active tables for an IP family, including ``inet`` tables.

    Skips onenth's failover table, and the rules that iptables-save already read (``known``).

    Returns:
        The tables, and an error message for each third-party table that couldn't be read. For
        example, nft fails if a chain name isn't valid UTF-8.

    Raises:
        ReadError: onenth's or kube-proxy's table couldn't be read.
        HostError: Privileges are missing, or there are tables to read but nft isn't installed.
    """
    tables = []
    errors = []
    for (is_inet, name), handle in active_tables(family).items():
        is_known = not is_inet and name in known.names
        if is_known and name not in known.incomplete:
            continue
        if not is_inet and name == FAILOVER_TABLE:
            continue  # the failover table never NATs or blocks a connection's first packet

        table_id = {"family": "inet" if is_inet else family.nft_name, "name": name}
        try:
            listed = parse_tables(*_list_table(table_id, runner))
        except (ParseError, ReadError) as error:
            text = f"cannot read the nftables table {table_id['family']} {name}: {error}"
            if name in {TABLE, KUBE_PROXY_TABLE}:
                raise ReadError(text) from error
            errors.append(text)
            continue

        for table in listed:
            # Use the real table's handle. To work around an nft bug, ``_list_table`` sometimes
            # lists a temporary copy of the table, whose handle can differ.
            table.handle = handle
            if is_known:
                _remove_iptables_hooks(table)
            tables.append(table)
    return tables, errors


def _remove_iptables_hooks(table: ListedTable) -> None:
    """Remove iptables' built-in chains, such as ``INPUT``, from a parsed table's ``hooks``.

    Packet traces then skip these chains, whose rules have to be read with iptables-save instead.
    """
    table.hooks = {name: hook for name, hook in table.hooks.items() if name not in HOOKS}


def _list_table(table: dict[str, str], runner: Runner) -> tuple[str, str]:
    """Return a table's ``(JSON, text)`` listings.

    The text is empty if the table's name isn't valid on nft's command line.
    """
    nft = NftRunner(runner)
    command = ("list", "table", *table.values())
    text = ""
    if re.fullmatch(r"\w[\w./-]*", table["name"]):
        # nft rejects some names that pass the regex: keywords, and names that start with a digit.
        with contextlib.suppress(ReadError):
            text = nft.output("-t", "-a", *command)
    if not text:
        request = json.dumps({"nftables": [{"list": {"table": table}}]})
        return nft.output("-j", "-f", "-", stdin=request), ""

    with contextlib.suppress(ReadError, ValueError, msgspec.DecodeError):
        listing = nft.output("-j", *command)
        msgspec.json.decode(listing, type=msgspec.Raw)
        return listing, text

    # nft 1.0.6 prints invalid JSON for a table that has a flag, such as firewalld's "owner". Work
    # around that by listing a copy of the table without the flag.
    return _load_and_list(nft.output(*command), (), runner)


def is_ruleset(text: str) -> bool:
    """Return whether ``text`` looks like the output of ``nft list``, with or without ``-j``."""
    return _RULESET_START.search(text) is not None


def parse_ruleset(text: str, runner: Runner) -> list[ListedTable]:
    """Parse a text or JSON dump from ``nft list``, omitting dormant tables and the failover table.

    nft can't print the rules of iptables-nft in full. So iptables' built-in chains, such as
    ``INPUT``, are left out of each table's ``hooks``, which keeps packet traces from entering them.

    Raises:
        ReadError: The dump is in text format and can't be loaded on this machine.
        ParseError: The JSON is malformed or contains an invalid value.
    """
    iptables = iptables_tables(text)
    listing = text
    rules = ""
    if not text.lstrip().startswith("{"):
        listing, rules = _load_and_list(text, iptables, runner)
    listed = parse_tables(listing, rules)
    tables = [table for table in listed if not table.is_dormant and table.name != FAILOVER_TABLE]
    for table in tables:
        if table.family != "inet" and table.name in iptables:
            _remove_iptables_hooks(table)
    return tables


def iptables_tables(text: str) -> Collection[str]:
    """Return the table names to treat as belonging to iptables-nft in an ``nft list`` dump.

    Native tables can also be called ``filter`` or ``nat``, so the result is empty unless the dump
    has an iptables-style chain, such as ``INPUT`` or ``KUBE-SERVICES``.
    """
    return _IPTABLES_TABLES if _IPTABLES_CHAIN.search(text) else ()


def _load_and_list(text: str, iptables: Collection[str], runner: Runner) -> tuple[str, str]:
    """Load a text dump into a temporary network namespace, and list it as ``(JSON, text)``."""
    text = _make_portable(text, iptables)
    if _INCLUDE.search(text):
        raise ReadError("the dump includes another file, which is not allowed")
    program = find("unshare")
    if not (is_installed() and program):
        raise ReadError("nft and unshare must be installed to parse nft's text format")

    unshare = [str(program), "--net", *(["--map-root-user"] if os.geteuid() else [])]
    argv = *unshare, sys.executable, "-P", "-c", _RELIST_SCRIPT, *map(os.path.abspath, sys.path)
    finished = runner.run(argv, stdin=text, timeout=TIMEOUT)
    if finished.status != 0:
        raise ReadError(
            f"cannot load the rules into a new network namespace: {error_text(finished)}"
        )
    listing, rules = finished.out.split("\0")
    return listing, rules


def _make_portable(text: str, iptables: Collection[str]) -> str:
    """Rewrite a text dump so that it loads on a machine other than the one it came from.

    Keeps only the active ``ip``, ``ip6`` and ``inet`` tables, apart from the failover table. The
    iptables-nft tables named in ``iptables`` are emptied.
    """
    parts = []
    for table in TABLE_TEXT.finditer(text):
        family, name = table.groups()
        if family not in {"ip", "ip6", "inet"} or "flags dormant" in table[0]:
            continue
        if name == FAILOVER_TABLE:
            continue
        is_iptables_table = family != "inet" and name in iptables
        parts.append(f"table {family} {name}" if is_iptables_table else table[0])
    text = _INTERFACE.sub(_by_interface_name, "\n".join(parts))
    return _MACHINE_STATE.sub("", text.replace("iface_index", "ifname")) + "\n"


def _by_interface_name(match: re.Match[str]) -> str:
    """Replace ``iif`` with ``iifname`` and ``oif`` with ``oifname``, except inside ``fib``."""
    return f"{match[0]}name" if match[1] else match[0]


def relist() -> None:
    """Load the ruleset on stdin, and print it as JSON and as text, separated by a NUL.

    This modifies the current network namespace's rules, so ``_load_and_list`` runs it in a
    subprocess with its own namespace. On failure, it exits with nft's error message.
    """
    nft = NftRunner(SubprocessRunner())
    try:
        nft.output("-f", "-", stdin=sys.stdin.read())
        listings = [nft.output(flags, "list", "ruleset") for flags in ("-j", "-ta")]
    except ReadError as error:
        sys.exit(str(error))
    sys.stdout.write("\0".join(listings))
