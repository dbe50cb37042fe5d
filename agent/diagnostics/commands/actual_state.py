"""Read a node's rules for the diagnostic commands, from the kernel or from a dump file.

The kernel's rules are read for both proxy modes (iptables and nftables). Packets traverse both
rulesets, whichever one the proxy uses.
"""

from __future__ import annotations

import codecs
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from agent.cluster.file_kinds import looks_like_manifests
from agent.diagnostics.failover.actual_table import ActualTable
from agent.diagnostics.failover.saved_table import parse_table
from agent.diagnostics.reader_interface import ActualRules, Dump
from agent.diagnostics.registry import all_readers
from agent.errors import InspectionError
from agent.kernel.kube_proxy_mode import KubeProxy, detect_kube_proxy
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.modes import registry
from agent.state.model import Family, Proxy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.checks.service_index import ServiceIndex
    from agent.diagnostics.reader_interface import ModeReader
    from agent.diagnostics.trace.path import BaseChain

_MAX_DUMP_BYTES = 256 << 20
_USE_MANIFESTS = "but --from-file expects a rule dump. Pass manifests with --manifests (-f)"


class RuleSource(msgspec.Struct, frozen=True):
    """The command-line options that select which rules to inspect.

    Attributes:
        file: The path of a dump, ``-`` for standard input, or empty to read from the kernel.
        family: The IP family, or None for both.
        backend: The iptables variant: ``legacy``, ``nft`` or ``auto``.
        addresses: The node's IPs as given by the user, since a dump doesn't include them.
    """

    file: str = ""
    family: Family | None = None
    backend: str = "auto"
    addresses: tuple[str, ...] = ()

    @property
    def families(self) -> tuple[Family, ...]:
        """The selected IP family, or both if none was selected."""
        return (self.family,) if self.family else tuple(Family)


class FamilyRules(msgspec.Struct, frozen=True):
    """All of a node's rules in one IP family.

    Attributes:
        by_mode: One ruleset for each proxy mode that was read, iptables first.
        kube_proxy: The state of kube-proxy on the node. For a dump, it counts as not running.
        saved_failover: The ``onenth-failover`` nftables table, if the rules come from a dump that
            includes it.
    """

    by_mode: tuple[ActualRules, ...]
    kube_proxy: KubeProxy = KubeProxy(is_running=False)
    saved_failover: ActualTable | None = None

    @property
    def in_use(self) -> ActualRules:
        """The ruleset of the active proxy, or the first ruleset if no proxy has any rules."""
        return rules_in_use(self.by_mode, self.kube_proxy)

    @property
    def family(self) -> Family:
        """The IP family that all rulesets in ``by_mode`` share."""
        return self.by_mode[0].family

    @property
    def services(self) -> ServiceIndex:
        """The Services found in the active proxy's rules."""
        return self.in_use.services

    @property
    def warnings(self) -> list[str]:
        """Warnings about rules that couldn't be read, from all rulesets."""
        return [warning for rules in self.by_mode for warning in rules.warnings]

    def base_chains(self) -> list[BaseChain]:
        """Return every chain that is attached to a netfilter hook, whichever program owns it."""
        return [chain for rules in self.by_mode for chain in rules.base_chains()]


def rules_in_use(candidates: Sequence[ActualRules], kube_proxy: KubeProxy) -> ActualRules:
    """Return the active proxy's ruleset, or the first candidate if no proxy has any rules.

    Several candidates can contain rules from onenth or kube-proxy, for example after a mode switch.
    A candidate is preferred if those rules are reachable from a netfilter hook. Ties are broken by
    ``registry.proxy_rank``.
    """

    def rank(rules: ActualRules) -> tuple[int, ...]:
        services = rules.services
        proxy_rank = registry.proxy_rank(services.proxy or Proxy.EITHER, rules.mode, kube_proxy)
        return not services.is_attached, *proxy_rank

    with_proxy = (rules for rules in candidates if rules.services.proxy)
    return min(with_proxy, key=rank, default=candidates[0])


def read_actual(options: RuleSource, config: Config) -> list[FamilyRules]:
    """Read the rules of each selected IP family that exists in the kernel or the dump.

    Raises:
        InspectionError: The rules can't be read or parsed.
        HostError: A required binary or privilege is missing.
    """
    config = config.with_backend(options.backend)
    runner = SubprocessRunner()
    readers = all_readers(config, runner)
    if options.file:
        dump = _read_dump(options)
        return [
            FamilyRules((rules,), saved_failover=parse_table(dump, rules.family))
            for rules in _parse(readers, dump)
        ]

    actual = _read_kernel(readers, options.families)
    if not any(rules.services.proxy for rules in actual):
        # We may have found no rules only because the configured mode's binaries (such as nft) are
        # missing. In that case, report the missing binaries instead of "no rules".
        registry.configured_mode(config, runner).require_programs()
    return actual


def _read_kernel(readers: Sequence[ModeReader], families: Sequence[Family]) -> list[FamilyRules]:
    known: list[ActualRules] = []
    for reader in readers:
        if results := reader.read(families, known):
            known += results
            families = [rules.family for rules in results]  # skip families the kernel doesn't have
    kube_proxy = detect_kube_proxy()
    if kube_proxy.mode == "ipvs":
        raise InspectionError(
            "kube-proxy runs in ipvs mode, and only iptables and nftables rules can be inspected."
            " Use 'ipvsadm -Ln' to list its Services"
        )
    return [
        FamilyRules(tuple(rules for rules in known if rules.family is family), kube_proxy)
        for family in families
    ]


def _parse(readers: Sequence[ModeReader], dump: Dump) -> Sequence[ActualRules]:
    for reader in readers:
        if results := reader.parse(dump):
            return results
    if looks_like_manifests(dump.text):
        raise InspectionError(f"{dump.name} contains Kubernetes objects, {_USE_MANIFESTS}")
    raise InspectionError(
        f"{dump.name} is not in a supported format. On the node, run 'iptables-save > rules.txt'"
        " in iptables mode, or 'nft -j list ruleset > rules.txt' in nftables mode, and pass that"
        " file unchanged"
    )


def _read_dump(options: RuleSource) -> Dump:
    is_stdin = options.file == "-"
    name = "standard input" if is_stdin else options.file
    try:
        with nullcontext(sys.stdin.buffer) if is_stdin else Path(options.file).open("rb") as file:
            data = file.read(_MAX_DUMP_BYTES + 1)
        if len(data) > _MAX_DUMP_BYTES:
            raise InspectionError(
                f"{name} is larger than {_MAX_DUMP_BYTES >> 20} MiB. Run this command on the node,"
                " without --from-file"
            )
        is_utf16 = data.startswith(codecs.BOM_UTF16_LE)  # written by PowerShell's ">"
        text = data.decode("utf-16" if is_utf16 else "utf-8-sig")
    except IsADirectoryError as error:
        raise InspectionError(f"{name} is a directory, {_USE_MANIFESTS}") from error
    except OSError as error:
        raise InspectionError(f"{name} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise InspectionError(f"{name} is not text: byte {error.start} is not UTF-8") from error

    # PowerShell and "kubectl exec -t" both end lines with CRLF.
    return Dump(text.replace("\r\n", "\n"), name, options.family)
