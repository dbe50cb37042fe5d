"""Tests for choosing the iptables backend (nft or legacy) on a real kernel.

The kubelet advertises its backend by creating a *hint chain* there: KUBE-IPTABLES-HINT or
KUBE-KUBELET-CANARY. onenth follows the hint, and refuses to start if the other backend has Service
rules.
"""

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import OtherBackendError
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.iptables.kernel import backend_choice
from agent.proxy.iptables.kernel.backend_choice import Backend, BackendChoice
from tests.support.netns.running import legacy_tables

COMMANDS = pytest.mark.parametrize("command", ["iptables", "ip6tables"])


def new_chain(namespace: Namespace, backend: Backend, command: str, table: str, chain: str) -> None:
    namespace.run([backend.program, command, "-t", table, "-N", chain])


def chosen_backend(namespace: Namespace, wanted: str = "auto") -> Backend:
    """Return the backend that onenth chooses when ``iptables.backend`` is set to ``wanted``."""
    return namespace.call(backend_choice.choose, wanted, SubprocessRunner()).backend


def choose_and_check(namespace: Namespace, wanted: str = "auto") -> BackendChoice:
    """Choose a backend and look for conflicts in the other one, as the agent does at startup."""
    choice = namespace.call(backend_choice.choose, wanted, SubprocessRunner())
    namespace.call(backend_choice.require_other_backend_empty, choice, SubprocessRunner())
    return choice


def test_empty_node_selects_nft_without_creating_tables(namespace: Namespace) -> None:
    """Merely reading a legacy table by name creates it, so detection has to avoid doing that."""
    choice = choose_and_check(namespace)

    assert choice.backend is Backend.NFT
    assert choice.reason == "no kubelet hint chain in either backend"
    assert legacy_tables(namespace) == []
    assert legacy_tables(namespace, "ip6") == []
    assert namespace.run(["nft", "list", "tables"]).stdout == ""


@COMMANDS
@pytest.mark.parametrize("chain", ["KUBE-IPTABLES-HINT", "KUBE-KUBELET-CANARY"])
@pytest.mark.parametrize("backend", Backend)
def test_the_kubelets_hint_is_followed(
    namespace: Namespace, backend: Backend, chain: str, command: str
) -> None:
    """Both hint chain names are recognized, in both the IPv4 and the IPv6 mangle table."""
    new_chain(namespace, backend, command, "mangle", chain)

    assert chosen_backend(namespace) is backend


def test_native_nft_rule_does_not_hide_a_hint(namespace: Namespace) -> None:
    """iptables-nft-save refuses to dump a table with a rule that iptables can't represent.

    The hint chain in that table must still be found, or the stale legacy hint would win.
    """
    new_chain(namespace, Backend.LEGACY, "iptables", "mangle", "KUBE-IPTABLES-HINT")
    new_chain(namespace, Backend.NFT, "iptables", "mangle", "KUBE-IPTABLES-HINT")
    rule = "ct mark set meta mark"
    namespace.run(["nft", "add", "rule", "ip", "mangle", "KUBE-IPTABLES-HINT", *rule.split()])
    choice = namespace.call(backend_choice.choose, "auto", SubprocessRunner())

    assert choice.backend is Backend.NFT


def test_nft_hint_wins_over_a_legacy_hint(namespace: Namespace) -> None:
    """Both IP families are checked in nft first, so even an IPv6 hint beats a legacy IPv4 hint."""
    new_chain(namespace, Backend.LEGACY, "iptables", "mangle", "KUBE-IPTABLES-HINT")
    new_chain(namespace, Backend.NFT, "ip6tables", "mangle", "KUBE-KUBELET-CANARY")

    assert chosen_backend(namespace) is Backend.NFT


def test_a_legacy_hint_counts_in_any_table(namespace: Namespace) -> None:
    """The kubelet puts its hint in the mangle table, but on legacy a hint in nat counts too.

    Reading the legacy mangle table by name would create it, so onenth searches only the
    existing tables.
    """
    new_chain(namespace, Backend.LEGACY, "iptables", "nat", "KUBE-KUBELET-CANARY")

    assert chosen_backend(namespace) is Backend.LEGACY
    assert legacy_tables(namespace) == ["nat"]


def test_an_nft_hint_counts_only_in_mangle(namespace: Namespace) -> None:
    """The legacy hint wins: nft's hint is in the wrong table, and KUBE-PROXY-CANARY is no hint."""
    new_chain(namespace, Backend.NFT, "iptables", "nat", "KUBE-KUBELET-CANARY")
    new_chain(namespace, Backend.NFT, "iptables", "mangle", "KUBE-PROXY-CANARY")
    new_chain(namespace, Backend.LEGACY, "iptables", "mangle", "KUBE-IPTABLES-HINT")

    assert chosen_backend(namespace) is Backend.LEGACY


def test_stale_legacy_rules_do_not_affect_the_choice(namespace: Namespace) -> None:
    """The nft hint wins, and the leftover legacy KUBE-SERVICES chain is reported as a conflict."""
    new_chain(namespace, Backend.LEGACY, "iptables", "nat", "KUBE-SERVICES")
    new_chain(namespace, Backend.NFT, "iptables", "mangle", "KUBE-IPTABLES-HINT")

    with pytest.raises(OtherBackendError, match="onenth cleanup --backend legacy"):
        choose_and_check(namespace)


@COMMANDS
@pytest.mark.parametrize("backend", Backend)
def test_services_in_the_other_backend_prevent_startup(
    namespace: Namespace, backend: Backend, command: str
) -> None:
    new_chain(namespace, backend.other, command, "nat", "KUBE-SERVICES")

    with pytest.raises(OtherBackendError, match=f"set iptables.backend to {backend.other.value}"):
        choose_and_check(namespace, backend.value)


@pytest.mark.parametrize("backend", Backend)
def test_unrelated_chains_in_the_other_backend_do_not_conflict(
    namespace: Namespace, backend: Backend
) -> None:
    """Only a chain named exactly KUBE-SERVICES in the other backend's nat table is a conflict."""
    new_chain(namespace, backend.other, "iptables", "filter", "KUBE-SERVICES")
    new_chain(namespace, backend.other, "iptables", "nat", "KUBE-SERVICES-OF-ANOTHER")
    new_chain(namespace, backend, "iptables", "nat", "KUBE-SERVICES")

    assert choose_and_check(namespace, backend.value).backend is backend


def test_configured_backend_overrides_hints(namespace: Namespace) -> None:
    new_chain(namespace, Backend.NFT, "iptables", "mangle", "KUBE-IPTABLES-HINT")

    assert chosen_backend(namespace, "legacy") is Backend.LEGACY
