"""Choose this node's iptables backend: nft or legacy.

Neither backend sees the other's rules, so everything that writes Service rules on a node must use
the same one. The kubelet advertises its choice by keeping the chain KUBE-IPTABLES-HINT in that
backend's mangle table. ``iptables.backend: auto`` follows version 3 of
kubernetes-sigs/iptables-wrappers, which most kube-proxy images ship. It picks the first backend
that has a hint chain, in this order:

1. nft, IPv4 mangle table
2. nft, IPv6 mangle table
3. legacy, any IPv4 table
4. legacy, any IPv6 table

Read errors are ignored unless they are transient, and nft is the default if no hint is found. On a
kernel without nf_tables, ``auto`` always picks legacy.

On legacy, reading a table by name creates it, and its hooks then slow down every packet. Detection
therefore only reads legacy tables that already exist.
"""

import dataclasses
import enum
import errno
import functools
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from agent import logs
from agent.addresses import Family
from agent.errors import (
    PRIVILEGE_REMEDY,
    KernelError,
    OtherBackendError,
    PrivilegeError,
    ReadError,
    ToolMissingError,
    ToolTimeoutError,
    UnsupportedFamilyError,
)
from agent.linux import nftables_netlink
from agent.linux.subprocess_runner import Runner, ToolResult, find
from agent.linux.tool_failures import find_cause, is_transient_failure
from agent.proxy.iptables.kernel.legacy_chains import legacy_chains, legacy_tables
from agent.proxy.iptables.kernel.save_by_chain import is_incompatible, save_by_chain
from agent.proxy.iptables.rules import chain_names

_HINT_CHAINS = {"KUBE-IPTABLES-HINT", "KUBE-KUBELET-CANARY"}
_VERSION_TIMEOUT_SECONDS = 60.0
#: Timeout for iptables-save, which normally dumps 100,000 rules in one or two seconds.
_SAVE_TIMEOUT_SECONDS = 120.0
PRIVILEGE_ERRORS = (
    "must be root",
    "Permission denied",
    "Operation not permitted",
    "Can't open socket to ipset",
)
#: Error messages that indicate a kernel without IPv6 or without netfilter's netlink sockets.
_UNSUPPORTED_ERRORS = tuple(map(os.strerror, (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)))
INSTALL_REMEDY = "install the iptables package (Alpine: iptables and iptables-legacy)"
#: Each binary is asked only once, as many components look for the tools.
_versions: dict[Path, str] = {}


class Backend(enum.Enum):
    """An iptables variant. The values are those of the ``iptables.backend`` setting."""

    LEGACY = "legacy"
    NFT = "nft"

    @property
    def other(self) -> Backend:
        """``LEGACY`` for ``NFT``, and vice versa."""
        return Backend.LEGACY if self is Backend.NFT else Backend.NFT

    @property
    def program(self) -> str:
        """The name of the multi-call binary that provides all commands (since iptables 1.8.0)."""
        return f"xtables-{self.value}-multi"


#: The tables to search for a hint chain, in order of precedence.
_HINT_TABLES = {
    Backend.NFT: ("mangle",),
    Backend.LEGACY: ("mangle", "nat", "filter", "raw", "security"),
}


@dataclasses.dataclass(frozen=True)
class Tool:
    """A backend's installed binary, with its absolute path and version (such as ``1.8.9``)."""

    backend: Backend
    path: Path
    version: str

    def command(self, family: Family, verb: str = "") -> tuple[str, str]:
        """Return an argv prefix, such as ``("/usr/sbin/xtables-nft-multi", "ip6tables-save")``.

        ``verb`` is ``-save``, ``-restore``, or empty for plain iptables or ip6tables.
        """
        name = "iptables" if family is Family.V4 else "ip6tables"
        return str(self.path), name + verb

    def has_table(self, family: Family, table: str) -> bool:
        """Return whether a table exists, without creating it. Raises KernelError on failure."""
        if self.backend is Backend.NFT:
            return nftables_netlink.has_table(family, table)
        return table in legacy_tables(family)

    def chains(self, family: Family, tables: Iterable[str], runner: Runner) -> set[str]:
        """Return the names of all chains in ``tables``, skipping tables that don't exist.

        nft is queried over netlink. Legacy is read with python-iptables, or dumped if that fails.

        Raises:
            KernelError: A netlink request or the dump failed, or a privilege is missing.
        """
        existing = [table for table in tables if self.has_table(family, table)]
        if not existing:
            return set()
        if self.backend is Backend.NFT:
            return {name for t in existing for name in nftables_netlink.chain_names(family, t)}

        try:
            return legacy_chains(family, existing, runner)
        except KernelError as error:
            dump = "".join(self.save(family, runner, table=table) for table in existing)
            _warn_of_fallback(family, str(error))
            return declared_chains(dump)

    def save(
        self,
        family: Family,
        runner: Runner,
        *,
        table: str | None = None,
        timeout: float = _SAVE_TIMEOUT_SECONDS,
    ) -> str:
        """Return the ``iptables-save`` output for ``table``, or by default all existing tables.

        On legacy, naming a table that doesn't exist creates it. On nft, iptables-save refuses to
        dump a table with native nftables rules that it can't represent, so we then list the chains
        one by one. ``timeout`` is in seconds.

        Raises:
            PrivilegeError: This process isn't allowed to read the rules.
            UnsupportedFamilyError: The kernel doesn't support this IP family or nf_tables.
            KernelError: The dump failed for any other reason.
        """
        argv = list(self.command(family, "-save"))
        if table:
            argv += ["-t", table]

        result = runner.run(argv, timeout=timeout)
        if self.backend is Backend.NFT and is_incompatible(result):
            restore = self.command(family, "-restore")
            return save_by_chain(restore, family, runner, table=table, timeout=timeout)
        if result.status == 0:
            return result.out

        text = _failure_message(argv, self.backend, result)
        if any(phrase in result.err for phrase in PRIVILEGE_ERRORS):
            raise PrivilegeError(f"{text}; {PRIVILEGE_REMEDY}")
        if self.backend is Backend.NFT and nftables_netlink.is_missing():
            raise UnsupportedFamilyError(f"{text}; {nftables_netlink.NO_NFTABLES_MESSAGE}")
        if any(phrase in result.err for phrase in _UNSUPPORTED_ERRORS):
            raise UnsupportedFamilyError(text)
        raise ReadError(text, is_transient=is_transient_failure(result.status, result.err))


def declared_chains(dump: str) -> set[str]:
    """Return the names of the chains in iptables-save output."""
    # Avoid splitlines(), which also splits at characters such as U+2028 that other programs can put
    # in chain names.
    return {line[1:].partition(" ")[0] for line in dump.split("\n") if line.startswith(":")}


@functools.lru_cache(maxsize=16)  # chains are listed periodically, so log each reason only once
def _warn_of_fallback(family: Family, reason: str) -> None:
    logs.get().warning(
        "cannot list chains with python-iptables, using iptables-legacy-save",
        family=family.value,
        error=reason,
    )


def _failure_message(argv: Sequence[str], backend: Backend, result: ToolResult) -> str:
    reason = " ".join(result.err.split())[:400] or "no error message"
    if cause := find_cause(result.status, result.err):
        reason += f"; {cause.advice}"
    command = f"{' '.join(argv[1:])} ({backend.value})"
    return f"{command} failed with exit status {result.status}: {reason}"


@dataclasses.dataclass(frozen=True)
class BackendChoice:
    """The chosen backend, with a human-readable reason for the choice.

    ``tools`` maps each of the two backends to its binary, or to None if it isn't installed.
    """

    backend: Backend
    reason: str
    tools: dict[Backend, Tool | None]

    @property
    def tool(self) -> Tool:
        """The chosen backend's binary. Raises ToolMissingError if it isn't installed."""
        if tool := self.tools[self.backend]:
            return tool
        raise ToolMissingError(
            f"backend {self.backend.value} was chosen ({self.reason}), but {self.backend.program}"
            f" is not in /usr/sbin, /sbin or PATH: {INSTALL_REMEDY} or set iptables.backend to"
            f" {self.backend.other.value}"
        )


def available_tools(runner: Runner) -> list[Tool]:
    """Return the binary of each installed backend, or an empty list if neither is installed."""
    return [tool for backend in Backend if (tool := _find_tool(backend, runner))]


def installed(runner: Runner) -> dict[Backend, Tool | None]:
    """Map each backend to its binary, or to None if it isn't installed.

    Raises:
        ToolMissingError: Neither backend is installed.
    """
    tools = {backend: _find_tool(backend, runner) for backend in Backend}
    if not any(tools.values()):
        raise ToolMissingError(
            f"neither {Backend.NFT.program} nor {Backend.LEGACY.program} (iptables 1.8.0 or newer)"
            f" is in /usr/sbin, /sbin or PATH: {INSTALL_REMEDY}"
        )
    return tools


def choose(wanted: str, runner: Runner) -> BackendChoice:
    """Resolve the ``iptables.backend`` setting (``auto``, ``legacy`` or ``nft``) to a backend.

    The chosen backend isn't necessarily installed; ``BackendChoice.tool`` checks that.

    Raises:
        ToolMissingError: Neither backend is installed.
        KernelError: A transient error prevented the detection.
    """
    tools = installed(runner)
    if wanted != "auto":
        return BackendChoice(Backend(wanted), "configured", tools)
    if nftables_netlink.is_missing():
        return BackendChoice(Backend.LEGACY, nftables_netlink.NO_NFTABLES_MESSAGE, tools)

    for backend, tables in _HINT_TABLES.items():
        for family in Family:
            if _HINT_CHAINS & readable_chains(tools[backend], family, tables, runner):
                reason = f"the kubelet's hint chain is in its {family.value} tables"
                return BackendChoice(backend, reason, tools)
    return BackendChoice(Backend.NFT, "no kubelet hint chain in either backend", tools)


def require_other_backend_empty(choice: BackendChoice, runner: Runner) -> None:
    """Raise OtherBackendError if the backend that wasn't chosen has a KUBE-SERVICES nat chain.

    Packets traverse both backends, so Service rules in the other backend would conflict with ours.
    """
    other = choice.backend.other
    for family in Family:
        if chain_names.SERVICES in readable_chains(choice.tools[other], family, ["nat"], runner):
            raise OtherBackendError(
                f"the {family.value} nat table of iptables-{other.value} already contains"
                f" KUBE-SERVICES, but backend {choice.backend.value} was chosen"
                f" ({choice.reason}). The rules of both would apply. Either set iptables.backend to"
                f" {other.value} to take over the existing rules, or stop the proxy that writes"
                f" them and run 'onenth cleanup --backend {other.value}'"
            )


def readable_chains(
    tool: Tool | None, family: Family, tables: Iterable[str], runner: Runner
) -> set[str]:
    """Like ``Tool.chains``, but treat a backend that is unreadable or not installed as empty.

    Raises:
        KernelError: The listing failed for a transient reason other than a timeout, so the tables
            may well have chains.
    """
    if tool is None:
        return set()
    try:
        return tool.chains(family, tables, runner)
    except KernelError as error:
        # On a busy node, dumps can time out for good, which must not keep the agent from starting.
        if error.is_transient and not isinstance(error, ToolTimeoutError):
            raise
        return set()


def _find_tool(backend: Backend, runner: Runner) -> Tool | None:
    path = find(backend.program)
    if path is None:
        return None
    if not _versions.get(path):
        result = runner.run([str(path), "iptables", "--version"], timeout=_VERSION_TIMEOUT_SECONDS)
        # For example "iptables v1.8.9 (legacy)".
        _versions[path] = result.out.partition(" v")[2].partition(" ")[0]
    return Tool(backend, path, _versions[path])
