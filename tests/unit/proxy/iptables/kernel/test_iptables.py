"""Tests for running iptables, classifying its errors and choosing a backend (legacy or nft).

No iptables binary is run: a fake runner supplies each command's exit status and output.
"""

from collections.abc import Sequence
from pathlib import Path

import pytest

from agent.addresses import Family
from agent.errors import (
    CpuTimeoutError,
    HostError,
    KernelError,
    ReadError,
    RestoreError,
    RestoreErrorKind,
    ToolMissingError,
    ToolTimeoutError,
)
from agent.linux import subprocess_runner
from agent.linux.subprocess_runner import ToolResult, stderr_excerpt
from agent.proxy.iptables.kernel import backend_choice
from agent.proxy.iptables.kernel.backend_choice import Backend, BackendChoice, Tool
from agent.proxy.iptables.kernel.iptables import Iptables, detect_features
from agent.proxy.iptables.kernel.restore_errors import classify

LEGACY = Tool(Backend.LEGACY, Path("/x/xtables-legacy-multi"), "1.8.9")
NFT = Tool(Backend.NFT, Path("/x/xtables-nft-multi"), "1.8.9")
RESTORE_INPUT = "*nat\n:ONE - [0:0]\n-A ONE -j NONE\nCOMMIT\n"
SUCCESS = ToolResult(0, "", "")
LISTED = ToolResult(0, "-P POSTROUTING ACCEPT\n", "")


class FakeRunner:
    """A command runner that returns or raises the given results in order, and records its calls."""

    def __init__(self, *results: ToolResult | Exception) -> None:
        self.results = list(results)
        self.calls: list[tuple[list[str], str]] = []

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        assert timeout > 0
        self.calls.append((list(argv), stdin))
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result


def restore_error(tool: Tool, text: str, *results: ToolResult | Exception) -> RestoreError:
    """Return the error raised by restoring ``text`` when the commands produce ``results``."""
    with pytest.raises(RestoreError) as caught:
        Iptables(tool, Family.V4, runner=FakeRunner(*results)).restore(text)
    return caught.value


@pytest.mark.parametrize(
    ("status", "stderr", "kind"),
    [
        pytest.param(
            4,
            "Another app is currently holding the xtables lock. Stopped waiting after 5s.\n",
            RestoreErrorKind.LOCKED,
            id="legacy lock",
        ),
        pytest.param(
            4,
            "Fatal: can't open lock file /run/xtables.lock: Permission denied\n",
            RestoreErrorKind.BROKEN,
            id="lock file permission denied",
        ),
        pytest.param(
            2,
            "iptables-restore v1.8.9 (legacy): iptables-restore: unable to initialize table"
            " 'nat'\n\nError occurred at line: 1\n",
            RestoreErrorKind.BROKEN,
            id="legacy without privilege or table",
        ),
        pytest.param(
            4,
            "iptables-restore v1.8.9 (nf_tables): Could not fetch rule set generation id:"
            " Permission denied (you must be root)\n",
            RestoreErrorKind.BROKEN,
            id="nft without privilege",
        ),
        pytest.param(-9, "", RestoreErrorKind.BROKEN, id="killed"),
        pytest.param(
            2,
            "iptables-restore v1.8.9 (legacy): Couldn't load target `NONE':No such file or"
            " directory\n\nError occurred at line: 3\n",
            RestoreErrorKind.INPUT,
            id="legacy jump to a missing chain",
        ),
        pytest.param(
            2,
            "iptables-restore v1.8.9 (nf_tables): Chain 'NONE' does not exist\n"
            "Error occurred at line: 4\n",
            RestoreErrorKind.INPUT,
            id="nft jump to a missing chain, noticed at COMMIT",
        ),
        pytest.param(
            2,
            "iptables-restore v1.8.9 (nf_tables): Chain 'OTHER' does not exist\n"
            "Error occurred at line: 4\n",
            RestoreErrorKind.INPUT,
            id="nft jump that is not in the input",
        ),
        pytest.param(
            1, "iptables-restore: line 3 failed\n", RestoreErrorKind.INPUT, id="legacy line"
        ),
        pytest.param(
            1,
            "iptables-restore: line 3 failed: No chain/target/match by that name.\n",
            RestoreErrorKind.INPUT,
            id="nft line",
        ),
        pytest.param(
            1,
            "iptables-restore: COMMIT expected at line 4\n",
            RestoreErrorKind.INPUT,
            id="truncated input",
        ),
        pytest.param(
            4,
            "iptables-restore v1.8.9 (nf_tables): \n"
            "line 3: RULE_APPEND failed (Invalid argument): rule in chain ONE\n",
            RestoreErrorKind.INPUT,
            id="nft rule rejected by the kernel",
        ),
        pytest.param(
            4,
            "iptables-restore v1.8.9 (nf_tables): \n"
            "line 2: CHAIN_ADD failed (Cannot allocate memory): chain ONE\n",
            RestoreErrorKind.BUSY,
            id="nft out of memory",
        ),
        pytest.param(
            4,
            "line 2: CHAIN_DEL failed (Device or resource busy): chain ONE\n"
            "line 3: RULE_APPEND failed (Resource temporarily unavailable): rule in chain ONE\n",
            RestoreErrorKind.INPUT,
            id="nft chain in use is not transient",
        ),
        pytest.param(
            4,
            "line 2: RULE_APPEND failed (Resource temporarily unavailable): rule in chain ONE\n"
            "line 3: RULE_APPEND failed (Invalid argument): rule in chain ONE\n",
            RestoreErrorKind.INPUT,
            id="nft permanent error after a transient one",
        ),
        pytest.param(
            4,
            "iptables-restore v1.8.9 (nf_tables): sendto: No buffer space available\n",
            RestoreErrorKind.TOO_LARGE,
            id="replies do not fit",
        ),
        pytest.param(
            1,
            "sendmsg() failed: Message too long\n"
            "iptables-nft-restore: line 4 failed: Message too long.\n",
            RestoreErrorKind.TOO_LARGE,
            id="transaction does not fit",
        ),
        pytest.param(
            2,
            "/usr/lib/x86_64-linux-gnu/xtables/libxt_statistic.so: libm.so.6: failed to map segment"
            " from shared object\n"
            "ip6tables-restore v1.8.9 (legacy): Couldn't load match `statistic':No such file or"
            " directory\n\nError occurred at line: 3\n",
            RestoreErrorKind.BUSY,
            id="no memory for an extension",
        ),
        pytest.param(
            2,
            "iptables-restore v1.8.9 (legacy): Couldn't load match `statistic':No such file or"
            " directory\n\nError occurred at line: 3\n",
            RestoreErrorKind.INPUT,
            id="no such extension",
        ),
        pytest.param(2, "iptables-restore: something new\n", RestoreErrorKind.INPUT, id="status 2"),
        pytest.param(1, "iptables-restore: something new\n", RestoreErrorKind.BROKEN, id="unknown"),
        pytest.param(1, "", RestoreErrorKind.BROKEN, id="no error message"),
    ],
)
def test_restore_error_is_classified(status: int, stderr: str, kind: RestoreErrorKind) -> None:
    """The messages were recorded from both backends, apart from the made-up ones at the end."""
    assert classify(status, stderr) is kind


@pytest.mark.parametrize(
    ("line", "action"), [(3, "writing '-A ONE -j NONE' to table nat"), (4, "writing table nat")]
)
def test_restore_error_quotes_the_rejected_line_unless_it_is_the_commit(
    line: int, action: str
) -> None:
    failed = ToolResult(1, "", f"iptables-restore: line {line} failed\n")

    assert str(restore_error(NFT, RESTORE_INPUT, failed)).startswith(f"{action} with iptables")


@pytest.mark.parametrize("dump", ["*nat\n:ONE - [0:0]\n", ""], ids=["truncated", "empty"])
def test_an_incomplete_legacy_dump_is_replaced_by_a_listing(dump: str) -> None:
    runner = FakeRunner(ToolResult(0, dump, ""), ToolResult(0, "-N ONE\n-A ONE -j RETURN\n", ""))

    chains = Iptables(LEGACY, Family.V4, runner=runner).read_chains("nat", ["ONE"])

    assert chains == {"ONE": ["-j RETURN"]}


def test_long_error_output_is_shortened_in_the_middle() -> None:
    short = stderr_excerpt("a" * 5000 + "b" * 5000)

    assert len(short) < 4200
    assert short.startswith("aaa")
    assert short.endswith("bbb")


def test_hanging_or_missing_program_fails_restores_and_reads() -> None:
    for failure in (ToolTimeoutError("hung"), ToolMissingError("gone")):
        assert restore_error(NFT, RESTORE_INPUT, failure).kind is RestoreErrorKind.BROKEN
        with pytest.raises(type(failure), match=str(failure)):
            Iptables(LEGACY, Family.V4, runner=FakeRunner(failure)).save_all()
        runner = FakeRunner(failure, failure)  # the dump, and then the listing
        with pytest.raises(type(failure), match=str(failure)):
            Iptables(LEGACY, Family.V4, runner=runner).read_chains("nat", ["ONE"])
        with pytest.raises(type(failure), match=str(failure)):
            Iptables(NFT, Family.V4, runner=FakeRunner(failure)).chain("nat", "ONE")


def test_commands_use_the_program_of_the_backend_and_family() -> None:
    dump = ToolResult(0, "*nat\nCOMMIT\n", "")
    runner = FakeRunner(SUCCESS, dump, ToolResult(0, "-N ONE\n", ""))
    iptables = Iptables(LEGACY, Family.V6, runner=runner, lock_wait=7)
    iptables.restore(RESTORE_INPUT)
    iptables.read_chains("nat", ["ONE"])
    iptables.chain("nat", "ONE")

    program = "/x/xtables-legacy-multi"
    assert [argv for argv, _ in runner.calls] == [
        [program, "ip6tables-restore", "--noflush", "--counters", "-w", "7"],
        [program, "ip6tables-save", "-t", "nat"],
        [program, "ip6tables", "-w", "7", "-t", "nat", "-S", "ONE"],
    ]


@pytest.mark.parametrize("output", ["", "-A ONE -j RETURN\n", "-N ONE-MORE\n", "-P TWO ACCEPT\n"])
def test_listing_without_the_chain_header_is_an_error(output: str) -> None:
    """``iptables -S ONE`` output must start with ``-N ONE`` or ``-P ONE``.

    If the agent mistook unexpected output for an empty chain, it would conclude that its jump rules
    were missing from that chain, and insert duplicates.
    """
    with pytest.raises(ReadError, match="unexpected output when listing chain"):
        Iptables(NFT, Family.V4, runner=FakeRunner(ToolResult(0, output, ""))).chain("nat", "ONE")


#: The results of adding a trial rule and deleting it again.
ACCEPTED = (SUCCESS, SUCCESS)


def test_unsupported_ip_family_is_skipped_unless_neither_works() -> None:
    unsupported = ToolResult(3, "", "ip6tables: can't initialize: Address family not supported\n")
    capabilities = detect_features(NFT, runner=FakeRunner(LISTED, *ACCEPTED, unsupported))

    assert capabilities.missing.keys() == {Family.V6}
    assert "Address family not supported" in capabilities.missing[Family.V6]
    with pytest.raises(HostError, match="does not work for IPv4 or IPv6"):
        detect_features(NFT, runner=FakeRunner(unsupported, unsupported))


def test_a_kernel_that_cannot_balance_connections_is_refused() -> None:
    no_match = ToolResult(2, "", "Couldn't load match `statistic'\n")
    with pytest.raises(HostError, match="-m statistic"):
        detect_features(LEGACY, runner=FakeRunner(*2 * [LISTED, no_match, no_match]))


def test_probing_does_not_rewrite_the_nat_table() -> None:
    """On legacy, that would delay every restart by seconds if the table is large."""
    runner = FakeRunner(*2 * [LISTED, *ACCEPTED])
    detect_features(LEGACY, runner=runner, counters=["c"])

    lines = [line for _, stdin in runner.calls for line in stdin.splitlines()]
    assert {line for line in lines if line.startswith("*")} == {"*filter"}


def test_one_trial_per_family_proves_all_features() -> None:
    runner = FakeRunner(*2 * [LISTED, *ACCEPTED])

    capabilities = detect_features(NFT, runner=runner, counters=["a", "b"])

    assert (len(capabilities.counters), len(runner.calls)) == (4, 6)


def test_counter_is_not_used_if_its_probe_fails() -> None:
    """The agent checks that an nfacct counter works by adding a trial rule that uses it.

    Here, the check fails for IPv4 but succeeds for IPv6.
    """
    no_match = ToolResult(2, "", "Couldn't load match `nfacct'\n")
    runner = FakeRunner(LISTED, no_match, *ACCEPTED, no_match, LISTED, *ACCEPTED)
    capabilities = detect_features(LEGACY, runner=runner, counters=["c"])

    assert capabilities.counters == {(Family.V6, "c")}
    assert "nfacct" in capabilities.uncounted[Family.V4, "c"]


SHORTAGES = pytest.mark.parametrize(
    "shortage",
    [
        ToolResult(1, "", "iptables: Failed to initialize nft: Too many open files\n"),
        ToolResult(127, "", "libmnl.so.0: cannot open shared object file: Error 24\n"),
        ToolResult(1, "", "libc.so.6: failed to map segment from shared object\n"),
        ToolResult(-9, "", ""),
        KernelError("iptables cannot be started: Too many open files in system", is_transient=True),
    ],
    ids=["open files", "open files in the linker", "memory", "OOM killer", "spawn"],
)


@SHORTAGES
@pytest.mark.parametrize(
    "before",
    [(), (LISTED,), (LISTED, ToolResult(2, "", "Couldn't load match `nfacct'\n"), *ACCEPTED)],
    ids=["IP family", "load balancing", "counter"],
)
def test_a_shortage_is_not_mistaken_for_a_missing_feature(
    before: tuple[ToolResult, ...], shortage: ToolResult | Exception
) -> None:
    with pytest.raises(KernelError) as caught:
        detect_features(LEGACY, runner=FakeRunner(*before, shortage), counters=["c"])

    assert caught.value.is_transient


def test_the_text_of_a_rejected_rule_cannot_make_an_error_transient() -> None:
    text = '*nat\n-A ONE -m comment --comment "Out of memory" -j TWO\nCOMMIT\n'

    error = restore_error(LEGACY, text, ToolResult(1, "", "iptables-restore: line 2 failed\n"))

    assert "Out of memory" in str(error)
    assert not error.is_transient


@SHORTAGES
def test_a_shortage_is_not_mistaken_for_an_empty_backend(
    monkeypatch: pytest.MonkeyPatch, shortage: ToolResult | Exception
) -> None:
    monkeypatch.setattr(backend_choice, "legacy_tables", lambda _: {"nat"})
    with pytest.raises(KernelError):
        backend_choice.readable_chains(LEGACY, Family.V4, ["nat"], FakeRunner(shortage, shortage))


@pytest.mark.parametrize(
    ("timeout", "kind"),
    [(CpuTimeoutError, RestoreErrorKind.TOO_SLOW), (ToolTimeoutError, RestoreErrorKind.BROKEN)],
)
def test_only_a_timeout_on_the_cpu_blames_the_transaction(
    timeout: type[Exception], kind: RestoreErrorKind
) -> None:
    assert restore_error(NFT, RESTORE_INPUT, timeout("killed")).kind is kind


def test_missing_backend_is_an_error_with_advice() -> None:
    """If nft is chosen but only legacy is installed, the error says how to select legacy."""
    choice = BackendChoice(Backend.NFT, "no hint", {Backend.NFT: None, Backend.LEGACY: LEGACY})

    with pytest.raises(ToolMissingError, match=r"set iptables\.backend to legacy"):
        _ = choice.tool


def test_error_names_the_package_if_no_backend_is_installed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subprocess_runner, "DIRECTORIES", ())
    monkeypatch.setenv("PATH", "/nonexistent")

    with pytest.raises(ToolMissingError, match="install the iptables package"):
        backend_choice.installed(FakeRunner())


@pytest.mark.parametrize("failure", [ToolResult(1, "", "broken"), ToolTimeoutError("hung")])
def test_an_unreadable_backend_counts_as_empty(
    monkeypatch: pytest.MonkeyPatch, failure: ToolResult | Exception
) -> None:
    """Both python-iptables and the dump fail."""
    monkeypatch.setattr(backend_choice, "legacy_tables", lambda _: {"nat"})
    runner = FakeRunner(failure, failure)

    assert backend_choice.readable_chains(LEGACY, Family.V4, ["nat"], runner) == set()
    assert runner.results == []


@pytest.mark.parametrize(
    ("stderr", "advice"),
    [
        (
            "line 3: RULE_APPEND failed (Operation not permitted): rule in chain ONE",
            "owns the table",
        ),
        ("Could not fetch rule set generation id: Permission denied", "NET_ADMIN"),
        ("Fatal: can't open lock file /run/xtables.lock: Read-only file system", "writable file"),
        ("Failed to initialize nft: Too many open files", "ulimit -n"),
        ("iptables-nft-restore v1.8.9 (nf_tables): can't alloc memory!", "memory limit"),
    ],
)
def test_host_problem_suggests_a_fix_and_blames_no_rule(stderr: str, advice: str) -> None:
    """The error messages come from iptables 1.8.9."""
    error = restore_error(NFT, RESTORE_INPUT, ToolResult(4, "", stderr))

    assert advice in str(error)
    assert error.kind is not RestoreErrorKind.INPUT


def test_a_binary_is_asked_for_its_version_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend_choice, "find", lambda name: Path("/asked-once", name))
    runner = FakeRunner(*2 * [ToolResult(0, "iptables v1.8.9 (legacy)\n", "")])

    tools = [*backend_choice.available_tools(runner), *backend_choice.available_tools(runner)]

    assert ([tool.version for tool in tools], len(runner.calls)) == (4 * ["1.8.9"], 2)
