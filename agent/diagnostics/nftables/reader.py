"""Read a node's nftables tables from the kernel, no matter which program wrote them.

onenth's *failover table*, whose rules help to retry failed connections, is always left out. It
doesn't affect where a connection's first packet goes.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import msgspec

from agent.diagnostics.nftables.json_parser import parse_tables
from agent.errors import ParseError, ReadError
from agent.kernel.nftables_netlink import active_tables
from agent.modes.nftables.rules.chains import KUBE_PROXY_TABLE, TABLE
from agent.nft.runner import NftRunner
from agent.state.model import FAILOVER_TABLE

if TYPE_CHECKING:
    from agent.diagnostics.nftables.rule import ListedTable
    from agent.diagnostics.reader_interface import KernelTables
    from agent.kernel.subprocess_runner import Runner
    from agent.state.model import Family

#: nft parses its arguments as a script, so only a name like this is safe to pass as one.
_PLAIN_NAME = re.compile(r"\w[\w./-]*")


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
    skipped = (known.names - known.incomplete) | {FAILOVER_TABLE}
    for (is_inet, name), handle in active_tables(family).items():
        if not is_inet and name in skipped:
            continue

        nft_family = "inet" if is_inet else family.nft_name
        try:
            table = _read_table(NftRunner(runner), nft_family, name, handle)
        except (ParseError, ReadError) as error:
            message = f"cannot read the nftables table {nft_family} {name}: {error}"
            if name in {TABLE, KUBE_PROXY_TABLE}:
                raise ReadError(message) from error
            errors.append(message)
            continue

        if not is_inet and name in known.names:
            table.remove_iptables_hooks()
        tables.append(table)
    return tables, errors


def _read_table(nft: NftRunner, family: str, name: str, handle: int) -> ListedTable:
    table = {"family": family, "name": name}
    text = _list_as_text(nft, family, name)
    try:
        listing = _list_as_json(nft, "table", table)
        msgspec.json.decode(listing, type=msgspec.Raw)
    except (ReadError, ValueError, msgspec.DecodeError):
        # nft 1.0.6 can print invalid JSON for a table that has a flag, such as firewalld's "owner".
        # The table's contents still print correctly on their own.
        objects = [{"table": table | {"handle": handle}}, *_list_contents(nft, family, name)]
        listing = json.dumps({"nftables": objects})
    (parsed,) = parse_tables(listing, text)
    return parsed


def _list_as_text(nft: NftRunner, family: str, name: str) -> str:
    """List a table with its handles, so that messages can quote its rules in nft's syntax.

    The listing is empty if that syntax can't express the table's name. Besides names with special
    characters, nft rejects keywords and names that start with a digit.
    """
    if not _PLAIN_NAME.fullmatch(name):
        return ""
    return nft.run("--terse", "--handle", "list", "table", family, name).out


def _list_as_json(nft: NftRunner, kind: str, selector: dict[str, str]) -> str:
    """Run a ``list`` command from libnftables-json(5), in which any name can be expressed."""
    return nft.output("--json", json.dumps({"nftables": [{"list": {kind: selector}}]}))


def _list_contents(nft: NftRunner, family: str, table: str) -> list[Any]:
    """List a table's chains and rules, and the sets and maps of every table in its family."""

    def list_objects(kind: str, **selector: str) -> list[Any]:
        listing = _list_as_json(nft, kind, {"family": family, **selector})
        try:
            return msgspec.json.decode(listing, type=dict[str, list[Any]])["nftables"]
        except (ValueError, msgspec.DecodeError) as error:
            raise ParseError(f"invalid or truncated nft JSON ({error})") from error

    objects = list_objects("sets") + list_objects("maps")
    for item in list_objects("chains"):
        # nft 1.0.6 can't list several chains in one request.
        if "chain" in item and item["chain"]["table"] == table:
            objects += list_objects("chain", table=table, name=item["chain"]["name"])
    return objects
