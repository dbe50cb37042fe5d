"""Read the nftables rules of all programs, from the kernel or from the output of ``nft list``.

Only nft can parse its own text, and it prints JSON only for rules in a kernel. So this module, run
as a program in a new network namespace, loads the text and lists it again. The namespace has no
interfaces and ends with the program.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from typing import TYPE_CHECKING

import msgspec

from agent.inspect.nft_ruleset import HOOKS, NftRuleset
from agent.kernel.nft_program import TIMEOUT, find_program
from agent.kernel.nftables_netlink import active_tables, base_chain_names
from agent.kernel.subprocess_runner import SubprocessRunner, find
from agent.nftables.chains import ip_keyword
from agent.sync.kernel_interface import ReadError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from agent.kernel.subprocess_runner import Runner
    from agent.state.model import Family

_PROGRAM = f"import sys; sys.path = sys.argv[1:]; from {__name__} import relist; relist()"
_BEGINNING = re.compile(r'^table \w+ \S+ \{|\A\s*\{\s*"nftables"', re.MULTILINE)
_TABLE = re.compile(r"^table (\w+) (\S+) \{.*?(?:^\}|\Z)", re.MULTILINE | re.DOTALL)
#: Tables of iptables-nft. nft prints their rules without comments and without some matches.
_IPTABLES = ("raw", "mangle", "nat", "filter", "security")
_IPTABLES_CHAIN = re.compile(
    r'chain"?:? "?(?:KUBE-|(?:(?:PRE|POST)ROUTING|INPUT|FORWARD|OUTPUT)\b)'
)
#: ``iif`` and ``oif`` need an existing interface, except in a route lookup. Names do not.
_INTERFACE = re.compile(r"\bfib \w+(?: \. \w+)* \w+|(?<!\S)([io]if)(?!\S)")
#: The statement, but not the end of a Service's name in a comment.
_INCLUDE = re.compile(r'(?<!\w[/:-])\binclude(?:\s|\\)*"')
#: The program that owns a table, devices of a flowtable, and the remaining time of elements.
_MACHINE_STATE = re.compile(r"\bflags (?:owner|persist)[a-z, ]*|devices = \{[^}]*\}|expires \d\w+")


def read_ruleset(family: Family, iptables: Collection[str], runner: Runner) -> NftRuleset:
    """Read the tables for an IP family, without those that are read with iptables-save.

    Raises:
        ReadError: nft failed.
        HostError: a privilege is missing, or there are tables, but nft is not installed.
    """
    chains = base_chain_names(family) if iptables else ()
    # iptables-save omits base chains with other names than those of iptables.
    printed = set(iptables) - {table for table, chain in chains if chain not in HOOKS}
    listings, texts = [], []
    for (is_inet, name), handle in active_tables(family).items():
        table = {"family": "inet" if is_inet else ip_keyword(family), "name": name}
        listings.append(json.dumps({"nftables": [{"table": {**table, "handle": handle}}]}))
        if is_inet or name not in printed:
            listing, text = _list_table(table, runner)
            listings.append(listing)
            texts.append(text)
    return NftRuleset(listings, "".join(texts), family, iptables)


def _list_table(table: dict[str, str], runner: Runner) -> tuple[str, str]:
    """Return a table as JSON, and as text if nft can parse its name."""
    nft, command = str(find_program()), ("list", "table", *table.values())
    text = ""
    if re.fullmatch(r"\w[\w./-]*", table["name"]):
        with contextlib.suppress(ReadError):  # a keyword, or a digit at the beginning
            text = _run(runner, nft, "-t", "-a", *command)
    if not text:
        request = json.dumps({"nftables": [{"list": {"table": table}}]})
        return _run(runner, nft, "-j", "-f", "-", stdin=request), ""
    with contextlib.suppress(ReadError, ValueError, msgspec.DecodeError):
        listing = _run(runner, nft, "-j", *command)
        msgspec.json.decode(listing, type=msgspec.Raw)
        return listing, text
    # nft 1.0.6 prints invalid JSON for a table with a flag, such as firewalld's "owner".
    return _load_and_list(_run(runner, nft, *command), (), runner)


def is_ruleset(text: str) -> bool:
    """Return whether a text is the output of ``nft list``, with or without ``-j``."""
    return _BEGINNING.search(text) is not None


def parse_ruleset(text: str, families: Iterable[Family], runner: Runner) -> list[NftRuleset]:
    """Return the tables in the output of ``nft list`` for each IP family, without iptables' tables.

    Raises:
        ReadError: the text is invalid, or it is not JSON and nft cannot load it on this machine.
    """
    iptables = _IPTABLES if _IPTABLES_CHAIN.search(text) else ()
    listing, rules = text, ""
    if not text.lstrip().startswith("{"):
        listing, rules = _load_and_list(text, iptables, runner)
    try:
        return [NftRuleset([listing], rules, family, iptables) for family in families]
    except (msgspec.DecodeError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise ReadError(f"it is not the complete output of nft ({error})") from error


def _load_and_list(text: str, iptables: Collection[str], runner: Runner) -> tuple[str, str]:
    """Return the output of ``relist`` in a new network namespace."""
    text = _loadable(text, iptables)
    if _INCLUDE.search(text):
        raise ReadError("it includes another file")
    if not (find("nft") and find("unshare")):
        raise ReadError("the programs nft and unshare are needed to parse it")
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    argv = *unshare, sys.executable, "-c", _PROGRAM, *map(os.path.abspath, sys.path)
    listing, rules = _run(runner, *argv, stdin=text).split("\0")
    return listing, rules


def _loadable(text: str, iptables: Collection[str]) -> str:
    """Return the tables for IP packets in a form that loads on any machine."""
    text = "\n".join(
        f"table {table[1]} {table[2]}" if table[1] != "inet" and table[2] in iptables else table[0]
        for table in _TABLE.finditer(text)
        if table[1] in {"ip", "ip6", "inet"} and "flags dormant" not in table[0]
    )
    text = _INTERFACE.sub(lambda match: match[0] + "name" * bool(match[1]), text)
    return _MACHINE_STATE.sub("", text.replace("iface_index", "ifname")) + "\n"


def relist() -> None:
    """Load the standard input into this network namespace, and print it as JSON and as text."""
    nft, runner = str(find_program()), SubprocessRunner()
    try:
        _run(runner, nft, "-f", "-", stdin=sys.stdin.read())
        listings = [_run(runner, nft, flags, "list", "ruleset") for flags in ("-j", "-ta")]
    except ReadError as error:
        sys.exit(str(error))
    sys.stdout.write("\0".join(listings))


def _run(runner: Runner, *argv: str, stdin: str = "") -> str:
    finished = runner.run(argv, stdin=stdin, timeout=TIMEOUT)
    if finished.status:
        error = " ".join(finished.err.split())[:400] or f"exit status {finished.status}"
        raise ReadError(error if argv[0] == "unshare" else f"{' '.join(argv)} failed: {error}")
    return finished.out
