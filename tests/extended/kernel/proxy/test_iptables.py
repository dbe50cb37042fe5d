"""Tests for the ``Iptables`` wrapper against the real binaries of the nft and legacy backends."""

import fcntl
import os
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import (
    HostError,
    ReadError,
    RestoreError,
    RestoreErrorKind,
    ToolTimeoutError,
)
from agent.linux.netlink import NetlinkSocket
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import ToolResult
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool
from agent.proxy.iptables.kernel.iptables import Iptables, detect_features
from agent.proxy.iptables.kernel.save_by_chain import UNREADABLE
from agent.proxy.iptables.rules.chain_names import DRY_RUN_CHAIN
from tests.support.netns.other_programs import InterferingRunner, restore
from tests.support.netns.running import NamespaceRunner, installed_tool

LOCALHOST = {Family.V4: "127.0.0.1/32", Family.V6: "::1/128"}


@pytest.fixture(params=list(Backend), ids=lambda backend: backend.value)
def tool(request: pytest.FixtureRequest) -> Tool:
    return installed_tool(request.param)


@pytest.fixture(params=list(Family), ids=lambda family: family.value)
def iptables(request: pytest.FixtureRequest, tool: Tool, namespace: Namespace) -> Iptables:
    """Return a wrapper for an empty network namespace, once per backend and IP family."""
    return Iptables(tool, request.param, runner=NamespaceRunner(namespace), lock_wait=1)


def restore_error(iptables: Iptables, *lines: str) -> RestoreError:
    """Assert that restoring ``lines`` fails, and return the error."""
    with pytest.raises(RestoreError) as caught:
        iptables.restore("".join(f"{line}\n" for line in lines))
    return caught.value


def test_restored_rules_are_read_back(iptables: Iptables, namespace: Namespace) -> None:
    rule = f"-A ONE -s {LOCALHOST[iptables.family]} -p tcp -j TWO"
    iptables.restore(f"*nat\n:ONE - [0:0]\n:TWO - [0:0]\n{rule}\nCOMMIT\n")
    saved = namespace.call(iptables.save_all).splitlines()

    assert iptables.chain("nat", "ONE") == [rule.removeprefix("-A ONE ")]
    assert iptables.chain("nat", "TWO") == []
    assert iptables.chain("nat", "THREE") is None
    assert iptables.chain("nat", "PREROUTING") == []
    lines = [line for line in saved if line.startswith((":ONE", ":TWO", "-A"))]
    assert sorted(lines) == [rule, ":ONE - [0:0]", ":TWO - [0:0]"]


def test_batches_are_smaller_for_a_second_after_another_program_commits(
    namespace: Namespace,
) -> None:
    ruleset = RulesetPoller()
    tool = installed_tool(Backend.NFT)
    iptables = Iptables(tool, Family.V4, runner=NamespaceRunner(namespace), ruleset=ruleset)

    def size_at(now: float) -> float:
        with mock.patch("agent.proxy.iptables.kernel.iptables.time", monotonic=lambda: now):
            return namespace.call(iptables.batch_characters)

    sizes = [size_at(0.0), size_at(1.0)]
    namespace.run(["nft", "add table ip other"])
    sizes += [size_at(5.0), size_at(5.9), size_at(6.0)]
    ruleset.close()

    assert sizes == [250_000, 1_000_000, 250_000, 250_000, 1_000_000]


@pytest.mark.parametrize("missing", ["A", "C", "E", "ACE"])
def test_missing_chains_are_left_out_of_a_selection(namespace: Namespace, missing: str) -> None:
    """iptables-restore exits at a missing chain, whether it is first, in the middle or last."""
    iptables = Iptables(installed_tool(Backend.NFT), Family.V4, runner=NamespaceRunner(namespace))
    iptables.restore("*nat\n:B - [0:0]\n:D - [0:0]\n-A B -j D\nCOMMIT\n")

    saved = namespace.call(iptables.read_chains, "nat", ["B", "D", *missing])

    assert saved == {"B": ["-j D"], "D": []}


@pytest.mark.parametrize(
    "rule",
    # iptables-nft has two ways to fail: it calls the chain incompatible, or can't parse the rule.
    ["fib daddr type local accept", "meta priority set 5"],
)
def test_native_nft_rule_does_not_hide_other_chains(namespace: Namespace, rule: str) -> None:
    """A rule that iptables can't represent only affects how its own chain is read.

    In that chain, jumps are listed without their matches, and every other rule is replaced by the
    ``UNREADABLE`` placeholder.
    """
    nft = installed_tool(Backend.NFT)
    iptables = Iptables(nft, Family.V4, runner=NamespaceRunner(namespace))
    rules = "-A ONE -m conntrack --ctstate NEW -j TWO\n-A ONE -j RETURN\n-A TWO -j ACCEPT\n"
    iptables.restore(f"*filter\n:ONE - [0:0]\n:TWO - [0:0]\n{rules}COMMIT\n")
    namespace.run(["nft", "insert", "rule", "ip", "filter", "ONE", *rule.split()])
    chain = "{ type filter hook input priority 0; meta mark set ct mark; }"
    namespace.run(["nft", "-f", "-"], stdin=f"table ip filter {{ chain own {chain}; }}")

    expected = [f"-A ONE {UNREADABLE}", "-A ONE -j TWO", f"-A ONE {UNREADABLE}"]
    saved = namespace.call(iptables.save_all).splitlines()
    lines = [line for line in saved if line.startswith("-A")]
    assert sorted(lines, key=lambda line: line.split()[1]) == [
        *expected,
        "-A TWO -j ACCEPT",
        f"-A own {UNREADABLE}",
    ]
    assert (saved[0], saved[-1]) == ("*filter", "COMMIT")
    assert sorted(line for line in saved if line.startswith(":")) == [
        f":{name} - [0:0]" for name in ("ONE", "TWO", "own")
    ]
    assert namespace.call(iptables.chain, "filter", "ONE") == [UNREADABLE, "-j TWO", UNREADABLE]
    assert namespace.call(iptables.chain, "filter", "TWO") == ["-j ACCEPT"]
    assert namespace.call(iptables.chain, "filter", "THREE") is None


def test_built_in_chain_with_a_nonstandard_priority_does_not_hide_other_chains(
    namespace: Namespace,
) -> None:
    iptables = Iptables(installed_tool(Backend.NFT), Family.V4, runner=NamespaceRunner(namespace))
    iptables.restore("*nat\n:ONE - [0:0]\n-A ONE -j RETURN\nCOMMIT\n")
    namespace.run(["nft", "add chain ip nat PREROUTING { type nat hook prerouting priority 0; }"])

    assert namespace.call(iptables.chain, "nat", "ONE") == ["-j RETURN"]


def test_missing_chain_is_not_an_error_in_a_table_with_a_built_in_chain(
    iptables: Iptables, namespace: Namespace
) -> None:
    """iptables-nft 1.8.10 misreports such a missing chain as "Incompatible with this kernel"."""
    iptables.restore("*filter\n-A OUTPUT -j ACCEPT\nCOMMIT\n")

    assert namespace.call(iptables.chain, "filter", "KUBE-FORWARD") is None


def test_restore_keeps_chains_that_it_does_not_declare(iptables: Iptables) -> None:
    iptables.restore("*nat\n:ONE - [0:0]\n:TWO - [0:0]\n-A ONE -j TWO\n-A TWO -j RETURN\nCOMMIT\n")
    iptables.restore("*nat\n:ONE - [0:0]\n-A ONE -j RETURN\nCOMMIT\n")

    assert iptables.chain("nat", "ONE") == ["-j RETURN"]
    assert iptables.chain("nat", "TWO") == ["-j RETURN"]


def test_saving_all_tables_does_not_create_any(iptables: Iptables) -> None:
    """Legacy creates any table that is read by name, so ``save`` must only read existing tables."""
    before = iptables.save_all()
    iptables.restore("*filter\n:ONE - [0:0]\nCOMMIT\n")
    after = iptables.save_all()

    assert ":ONE" not in before
    assert ":ONE - [0:0]" in after
    if iptables.tool.backend is Backend.LEGACY:
        assert [line for line in after.splitlines() if line.startswith("*")] == ["*filter"]


@pytest.mark.parametrize(
    "line",
    [
        "-A ONE --bogus 1 -j RETURN",
        "-A ONE -s 300.1.1.1 -j RETURN",
        "-A ONE -m nosuchmatch -j RETURN",
        "-A NONE -j RETURN",
        "-D ONE -j ACCEPT",
        "-X NONE",
        "-A ONE -m statistic --mode random --probability 7 -j RETURN",
        "hello",
        ":AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA - [0:0]",
    ],
)
def test_restore_error_quotes_the_invalid_line(iptables: Iptables, line: str) -> None:
    """iptables-restore reports the exact line for these errors on both backends."""
    before = ("*nat", ":ONE - [0:0]", ":TWO - [0:0]", "-A ONE -j TWO")
    error = restore_error(iptables, *before, line, "COMMIT")

    assert (error.kind, f"writing '{line}'" in str(error)) == (RestoreErrorKind.INPUT, True)
    assert iptables.chain("nat", "ONE") is None


def test_restore_error_names_a_missing_target(iptables: Iptables) -> None:
    error = restore_error(iptables, "*nat", "-A OUTPUT -j NONE", "COMMIT")

    assert (error.kind, "NONE" in str(error)) == (RestoreErrorKind.INPUT, True)


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param(("-A ONE -j MASQUERADE",), id="target of another table"),
        pytest.param(("-A ONE -m nfacct --nfacct-name none -j RETURN",), id="missing counter"),
        pytest.param(("-A TWO -j ONE", "-A ONE -j TWO", "-A INPUT -j ONE"), id="loop"),
    ],
)
def test_rule_that_the_kernel_rejects_is_an_input_error(
    iptables: Iptables, lines: tuple[str, ...]
) -> None:
    """Only nft reports which rule was rejected. The table is unchanged."""
    iptables.restore("*filter\n:ONE - [0:0]\n-A ONE -j ACCEPT\nCOMMIT\n")
    before = ("*filter", ":ONE - [0:0]", ":TWO - [0:0]")
    rejection = restore_error(iptables, *before, *lines, "COMMIT")

    assert rejection.kind is RestoreErrorKind.INPUT
    assert (lines[-1] in str(rejection)) is not iptables.is_legacy
    assert iptables.chain("filter", "ONE") == ["-j ACCEPT"]
    assert DRY_RUN_CHAIN not in iptables.save_all()


@pytest.fixture
def held_lock() -> Iterator[None]:
    """Hold the xtables lock for the whole test, as a stuck iptables process would."""
    with Path(os.environ["XTABLES_LOCKFILE"]).open("w", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.mark.usefixtures("held_lock")
def test_held_xtables_lock_blocks_only_legacy(iptables: Iptables) -> None:
    """Legacy gives up after ``lock_wait`` seconds. iptables-nft doesn't use the lock."""
    text = "*nat\n:ONE - [0:0]\nCOMMIT\n"
    if iptables.tool.backend is Backend.LEGACY:
        assert restore_error(iptables, *text.splitlines()).kind is RestoreErrorKind.LOCKED
        with pytest.raises(ReadError, match="xtables lock"):
            iptables.chain("nat", "ONE")
    else:
        iptables.restore(text)
        assert iptables.chain("nat", "ONE") == []


def test_restore_error_has_the_path_of_an_unusable_lock_file(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lock file's directory is missing, so the error kind is BROKEN rather than LOCKED."""
    tool = installed_tool(Backend.LEGACY)
    monkeypatch.setenv("XTABLES_LOCKFILE", "/nonexistent/lock")
    iptables = Iptables(tool, Family.V4, runner=NamespaceRunner(namespace))
    with pytest.raises(RestoreError, match="/nonexistent/lock") as caught:
        iptables.restore("*nat\n:ONE - [0:0]\nCOMMIT\n")

    assert caught.value.kind is RestoreErrorKind.BROKEN


def test_concurrent_restores_all_succeed(iptables: Iptables, namespace: Namespace) -> None:
    """Four threads add five chains each, and no restore may overwrite another's rules."""
    failures: list[BaseException] = []

    def write(number: int) -> None:
        try:
            for part in range(5):
                name = f"C{number}-{part}"
                iptables.restore(f"*nat\n:{name} - [0:0]\n-A {name} -j RETURN\nCOMMIT\n")
        except RestoreError as error:
            failures.append(error)

    threads = [threading.Thread(target=write, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert failures == []
    assert namespace.call(iptables.save_all).count("-j RETURN") == 20


def test_probe_finds_usable_families_and_counters(tool: Tool, namespace: Namespace) -> None:
    """``probe`` tests which IP families and nfacct counters iptables can use on this node.

    A missing counter must not affect the others, and no temporary chain may be left behind.
    """
    namespace.run(["nfacct", "add", "there"])
    capabilities = detect_features(
        tool, runner=NamespaceRunner(namespace), counters=["there", "missing"]
    )

    assert capabilities.missing == {}
    assert capabilities.counters == {(Family.V4, "there"), (Family.V6, "there")}
    assert set(capabilities.uncounted) == {(Family.V4, "missing"), (Family.V6, "missing")}
    assert DRY_RUN_CHAIN not in namespace.run([tool.command(Family.V4)[0], "iptables-save"]).stdout


def test_probe_without_net_admin_names_the_capability(tool: Tool, namespace: Namespace) -> None:
    """When iptables runs as an unprivileged user, neither IP family is usable."""
    unprivileged = ("setpriv", "--reuid", "65534", "--clear-groups", "--bounding-set", "-all")
    Path(os.environ["XTABLES_LOCKFILE"]).touch()
    Path(os.environ["XTABLES_LOCKFILE"]).chmod(0o666)
    with pytest.raises(HostError, match="NET_ADMIN"):
        detect_features(tool, runner=NamespaceRunner(namespace, *unprivileged))


def iptables_that_times_out(namespace: Namespace, *commands: str) -> Iptables:
    """Write a chain with iptables-nft, and return a wrapper for which ``commands`` time out."""

    class BusyRunner(NamespaceRunner):
        def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
            if argv[1] in commands:
                raise ToolTimeoutError(f"{argv[1]} was killed")
            return super().run(argv, stdin=stdin, timeout=timeout)

    restore(namespace, "nft", "nat", ":KUBE-A - [0:0]", "-A KUBE-A -j RETURN")
    return Iptables(installed_tool(Backend.NFT), Family.V4, runner=BusyRunner(namespace))


def test_nft_table_is_read_without_iptables_save(namespace: Namespace) -> None:
    """It starts over after each commit by another program, so it may never finish."""
    iptables = iptables_that_times_out(namespace, "iptables-save")

    assert namespace.call(iptables.read_chains, "nat", ["KUBE-A"]) == {"KUBE-A": ["-j RETURN"]}


def test_timeout_of_a_batch_is_a_timeout_of_the_dump(namespace: Namespace) -> None:
    iptables = iptables_that_times_out(namespace, "iptables-restore")

    with pytest.raises(ToolTimeoutError, match="iptables-restore"):
        namespace.call(iptables.read_chains, "nat", ["KUBE-A"])


def test_chains_are_listed_although_commits_interrupt_every_dump(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = {f"C{number}" for number in range(2000)}
    restore(namespace, "nft", "nat", *(f":{name} - [0:0]" for name in names))
    iptables = Iptables(installed_tool(Backend.NFT), Family.V4, runner=NamespaceRunner(namespace))
    read = NetlinkSocket._read

    def commit_and_read(channel: NetlinkSocket, action: str) -> bytes:
        restore(namespace, "nft", "filter", "-A INPUT -j RETURN")
        return read(channel, action)

    monkeypatch.setattr(NetlinkSocket, "_read", commit_and_read)

    assert namespace.call(iptables.chains, "nat") == names


def test_large_legacy_table_passes_the_extension_check_unchanged(namespace: Namespace) -> None:
    restore(namespace, "legacy", "nat", *["-A OUTPUT -j RETURN"] * 8000)
    iptables = Iptables(
        installed_tool(Backend.LEGACY), Family.V4, runner=NamespaceRunner(namespace)
    )

    namespace.call(iptables.check_rules, "nat", ["-j MASQUERADE"])

    assert iptables.chain("nat", DRY_RUN_CHAIN) is None


def test_table_deleted_during_a_dump_costs_only_one_more_process(namespace: Namespace) -> None:
    names = [f"KUBE-{number}" for number in range(2500)]
    restore(namespace, "nft", "nat", *(f":{name} - [0:0]" for name in names))
    runner = mock.Mock(wraps=InterferingRunner("nft", "flush ruleset"))
    iptables = Iptables(installed_tool(Backend.NFT), Family.V4, runner=runner)

    namespace.call(iptables.read_chains, "nat", names)

    assert runner.run.call_count == 2


def test_a_collision_with_a_writer_that_has_its_own_lock_is_not_a_rejected_rule(
    namespace: Namespace, tmp_path: Path
) -> None:
    """The comments overflow the pipe, so the table has been read before the other program runs."""
    other = f"XTABLES_LOCKFILE={tmp_path}/lock iptables-legacy -t nat -A OUTPUT -j RETURN"
    feed = f"read -r table; echo $table; yes '#' | head -n 100000; {other}; cat"
    runner = NamespaceRunner(namespace, "sh", "-c", f'({feed}) | "$@"', "sh")
    iptables = Iptables(installed_tool(Backend.LEGACY), Family.V4, runner=runner)

    error = namespace.call(restore_error, iptables, "*nat", ":ONE - [0:0]", "COMMIT")

    assert error.kind is RestoreErrorKind.BUSY


def test_a_rejected_rule_is_no_collision_beside_a_writer_that_shares_the_lock(namespace):
    """The other program writes right after each attempt, unless it finds the lock taken."""
    other = "iptables-legacy -t nat -A OUTPUT -j RETURN -w 1"
    script = f'"$@"; status=$?; {other} 2>/dev/null; exit $status'
    runner = NamespaceRunner(namespace, "sh", "-c", script, "sh")
    iptables = Iptables(installed_tool(Backend.LEGACY), Family.V4, runner=runner)
    restore(namespace, "legacy", "nat", "-A OUTPUT -j RETURN")
    rule = "-A OUTPUT -m nfacct --nfacct-name no_such_counter -j RETURN"

    error = namespace.call(restore_error, iptables, "*nat", rule, "COMMIT")

    assert error.kind is RestoreErrorKind.INPUT


def test_lone_native_jump_does_not_pass_for_an_unconditional_one(namespace: Namespace) -> None:
    iptables = Iptables(installed_tool(Backend.NFT), Family.V4, runner=NamespaceRunner(namespace))
    iptables.restore("*nat\n:ONE - [0:0]\n:TWO - [0:0]\nCOMMIT\n")
    namespace.run(["nft", "add rule ip nat ONE ct mark 5 jump TWO"])

    assert f"-A ONE {UNREADABLE}" in namespace.call(iptables.save_all).splitlines()
