"""Write onenth's nftables table of one family with the program ``nft``."""

from __future__ import annotations

import platform
import re
from typing import TYPE_CHECKING, NamedTuple

from agent.errors import (
    REMEDY,
    HostError,
    KernelError,
    LeftoverError,
    ReadError,
    RestoreError,
    RestoreErrorKind,
    ToolMissingError,
    as_read_error,
)
from agent.kernel import nftables_netlink
from agent.kernel.subprocess_runner import TRANSIENT, Runner, find, shorten
from agent.kernel.tool_failures import MISSING_MODULE, OWNED_TABLE, Cause, find_cause
from agent.modes.nftables.kernel import calico
from agent.modes.nftables.rules.chains import (
    NODE_PORTS,
    SERVICES,
    TABLE,
    EntryChain,
    ip_keyword,
)
from agent.modes.nftables.rules.table_content import DesiredTable
from agent.modes.nftables.sync.kernel_interface import ExistingTable
from agent.state.addresses import canonical_addresses
from agent.state.model import Family, NodeConfig

if TYPE_CHECKING:
    from pathlib import Path

    from agent.kernel.table_monitor import TableMonitor

TIMEOUT = 120.0
_VERSION_TIMEOUT = 10.0
_DELETE_TIMEOUT = 30.0
_VERSION = re.compile(r"v(\d+(?:\.\d+)+)")
_NOT_PERMITTED = "Operation not permitted"
#: An error at a line of the input, or one of the kernel's check of all jumps, which has no line.
_ABOUT_INPUT = re.compile(
    r":\d+:\d+(-\d+)?: Error: |Could not process rule: (Too many links|Operation not supported)"
)
_NO_MODULE = re.compile(r"Could not process rule: (No such file|Operation not supported)")
#: An element for UDP in the maps of Services and of node ports, as nft prints it.
_UDP_ELEMENT = re.compile(r"(?:([\da-f.:]+) \. )?udp \. (\d+)")


class NftFeatures(NamedTuple):
    """The features of nft on this node, as detected at the start."""

    program: Path  # path of nft
    version: str
    families: tuple[Family, ...]  # those that work
    missing: dict[Family, str]  # the error of the program for each of the others


def nft_version(runner: Runner) -> str:
    """Return the version of nft, such as 1.0.6. Raises ToolMissingError if it is not installed."""
    result = runner.run([str(find_program()), "--version"], timeout=_VERSION_TIMEOUT)
    match = _VERSION.search(result.out)
    return match[1] if match else "unknown"


def probe(runner: Runner) -> NftFeatures:
    """Check with a table without Services what this machine can do.

    Raises:
        ToolMissingError: nft is not installed.
        HostError: neither family works.
    """
    program = find_program()
    version = nft_version(runner)
    missing: dict[Family, str] = {}
    for family in Family:
        try:
            Nft(program, family, runner).check(_example(NodeConfig(family, "")))
        except RestoreError as error:
            missing[family] = str(error)
    if len(missing) == len(Family):
        raise HostError(
            f"mode nftables does not work with nft {version} and Linux"
            f" {platform.release()}: {'; '.join(missing.values())}. It needs nft 1.0.6 and Linux"
            " 5.13 or newer: upgrade them, or set mode to iptables"
        )
    families = tuple(family for family in Family if family not in missing)
    return NftFeatures(program=program, version=version, families=families, missing=missing)


def _example(node: NodeConfig) -> str:
    """Return commands for a table with each kind of map and a rule that uses one."""
    chain = EntryChain("local", "tcp", node_port=False, endpoints=2, local_endpoints=1)
    name = f"{ip_keyword(node.family)} {TABLE} {chain.name}"
    rules = "".join(f"add rule {name} {rule}\n" for rule in chain.rules(node))
    commands = f"{DesiredTable(node).everything()}add chain {name}\n{rules}"
    # The existing table can have conflicting declarations, which the first sync replaces.
    return commands.replace(f" {TABLE}", f" {TABLE}-probe")


def find_program() -> Path:
    """Return the path of ``nft``. Raises ToolMissingError if it is not installed."""
    path = find("nft")
    if path is None:
        raise ToolMissingError(
            "nft is neither in /usr/sbin, /sbin nor in PATH: install the package nftables, or set"
            " mode to iptables"
        )
    return path


class Nft:
    """onenth's table of one IP family in the kernel (``NftablesKernel``)."""

    def __init__(
        self, program: Path, family: Family, runner: Runner, monitor: TableMonitor | None = None
    ) -> None:
        self._program = str(program)
        self._family = family
        self._runner = runner
        self._monitor = monitor

    def apply(self, commands: str) -> None:
        """Apply commands in one transaction, with ``nft --file -``.

        Args:
            commands: nft(8) input, such as ``add table ip onenth``.

        Raises:
            RestoreError: kind INPUT if a command is rejected, TOO_LARGE if netlink refuses their
                size, BUSY if a retry may succeed, and BROKEN for any other failure.
        """
        if self._monitor is None:
            self._run(commands)
            return
        with self._monitor.writing(lines=commands.count("\n")):
            self._run(commands)

    def check(self, commands: str) -> None:
        """Let the kernel check commands without applying them. Raises the errors of ``apply``."""
        self._run(commands, "--check")

    def existing(self) -> ExistingTable:
        """Return the names in the table, read over netlink. Raises ReadError."""
        with as_read_error():
            chains = nftables_netlink.chain_names(self._family, TABLE)
            return ExistingTable(chains, nftables_netlink.set_names(self._family, TABLE))

    def listing(self) -> str:
        """Return the table as ``nft list table`` prints it, or nothing. Raises ReadError."""
        with as_read_error():
            return list_table(self._family, self._runner)

    def has_kube_proxy_table(self) -> bool:
        """Return whether kube-proxy's table of this family exists. Raises ReadError."""
        with as_read_error():
            return calico.has_kube_proxy_table(self._family)

    def udp_destinations(self) -> set[tuple[str, int]]:
        """Return the UDP destinations in the maps that nft can list. Raises ReadError."""
        destinations: set[tuple[str, int]] = set()
        for name in (SERVICES, NODE_PORTS):
            argv = [self._program, "list", "map", ip_keyword(self._family), TABLE, name]
            with as_read_error():
                listed = canonical_addresses(self._runner.run(argv, timeout=TIMEOUT).out)
            destinations.update((ip, int(port)) for ip, port in _UDP_ELEMENT.findall(listed))
        return destinations

    def has_rules(self) -> bool:
        """Return whether packets meet any rule of the table. Raises ReadError."""
        with as_read_error():
            return nftables_netlink.has_active_rules(self._family, TABLE)

    def foreign_changes(self) -> int:
        """Return a number that rises when another program changes the table."""
        return self._monitor.changes(self._family) if self._monitor else 0

    def missed_changes(self) -> int:
        """Return how often the kernel's announcements of changes were lost."""
        return self._monitor.missed if self._monitor else 0

    def _run(self, commands: str, *options: str) -> None:
        argv = [self._program, *options, "--file", "-"]
        try:
            finished = self._runner.run(argv, stdin=commands, timeout=TIMEOUT)
        except KernelError as error:
            raise RestoreError(str(error), RestoreErrorKind.BROKEN, line=None, stderr="") from error
        if finished.status == 0:
            return
        stderr = shorten(finished.err)
        what = f"{' '.join(argv)} ({ip_keyword(self._family)} {TABLE})"
        reason = " ".join(stderr.split()) or "no error message"
        text = f"{what} failed with status {finished.status}: {reason}"
        kind, advice = _cause(finished.status, finished.err)
        raise RestoreError(f"{text}; {advice}" if advice else text, kind, line=None, stderr=stderr)


def _cause(status: int, stderr: str) -> Cause:
    """Return why nft failed. Only an error about a command can quarantine a Service."""
    # nft quotes each rejected command, which can contain the name of a Service but no such phrase.
    if cause := find_cause(status, stderr):
        return cause
    if _NOT_PERMITTED in stderr:
        has_privilege = nftables_netlink.generation() is not None  # reading needs it, too
        return OWNED_TABLE if has_privilege else Cause(RestoreErrorKind.BROKEN, REMEDY)
    if any(phrase in stderr for phrase in TRANSIENT):
        return Cause(RestoreErrorKind.BUSY, "")
    if _ABOUT_INPUT.search(stderr):
        return Cause(RestoreErrorKind.INPUT, MISSING_MODULE if _NO_MODULE.search(stderr) else "")
    return Cause(RestoreErrorKind.BROKEN, "")


def list_table(family: Family, runner: Runner, name: str = TABLE) -> str:
    """Return a table as ``nft list table`` prints it. Empty if it does not exist.

    Raises:
        ReadError: nft failed.
        HostError: nft is not installed, or a privilege is missing.
    """
    if not nftables_netlink.has_table(family, name):
        return ""
    argv = [str(find_program()), "list", "table", ip_keyword(family), name]
    finished = runner.run(argv, timeout=TIMEOUT)
    if finished.status != 0:
        raise ReadError(f"{' '.join(argv)} failed: {' '.join(finished.err.split())}")
    return finished.out


def delete_table(family: Family, name: str, runner: Runner) -> None:
    """Delete a table with everything in it.

    Raises:
        LeftoverError: nft is not installed, or it failed.
        KernelError: nft could not be run.
    """
    table = ip_keyword(family), name
    program = find("nft")
    if program is None:
        raise LeftoverError(
            f"cannot delete the nftables table {' '.join(table)}: nft is not installed;"
            " install the package nftables"
        )
    argv = [str(program), "delete", "table", *table]
    result = runner.run(argv, timeout=_DELETE_TIMEOUT)
    if result.status != 0:
        raise LeftoverError(f"{' '.join(argv)} failed: {' '.join(result.err.split())}")
