"""Tests for translating kube-proxy's ipvs mode settings to their onenth equivalents.

onenth has no ipvs mode, and uses nftables mode instead. The "fallback" is the translation to
iptables mode, for nodes that can't run nftables mode.
"""

from pathlib import Path

import click
import pytest

from agent.addresses import Family
from agent.proxy.config.config_file import KUBE_PROXY
from agent.proxy.config.loader import LoadedConfig, load
from agent.proxy.config.settings import node_settings
from agent.proxy.state.node import KernelFacts, NodeInfo, node_config
from tests.support.paths import DATA

IPVS = "--proxy-mode=ipvs"


def ipvs_file(directory: Path, text: str = "") -> str:
    """Write a KubeProxyConfiguration with ``mode: ipvs`` and ``text``. Return its --config flag."""
    file = directory / "config.conf"
    file.write_text(f"apiVersion: {KUBE_PROXY[0]}\nkind: {KUBE_PROXY[1]}\nmode: ipvs\n{text}")
    return f"--config={file}"


def fallback(loaded: LoadedConfig) -> LoadedConfig:
    assert loaded.fallback is not None
    return loaded.fallback()


@pytest.mark.parametrize(
    ("scheduler", "algorithm"),
    [("", "round-robin"), ("rr", "round-robin"), ("sh", "source-hash"), ("mh", "source-hash")],
)
def test_the_scheduler_is_translated_to_an_nftables_mode_algorithm(
    scheduler: str, algorithm: str, tmp_path: Path
) -> None:
    from_flags = load(IPVS, f"--ipvs-scheduler={scheduler}")
    from_file = load(ipvs_file(tmp_path, f"ipvs: {{scheduler: '{scheduler}'}}"))

    for loaded, source in ((from_flags, "flag"), (from_file, "file")):
        assert (loaded.config.mode, loaded.config.algorithm) == ("nftables", algorithm)
        assert (loaded.sources["mode"], loaded.sources["algorithm"]) == (source, source)
        assert (loaded.ignored, loaded.warnings) == ([], [])


def test_ipvs_mode_can_be_selected_by_env_var(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONENTH_PROXY_MODE", "ipvs")
    config = load().config
    assert (config.mode, config.algorithm) == ("nftables", "round-robin")


def test_the_kubeadm_file_for_ipvs_mode_loads_without_warnings(tmp_path: Path) -> None:
    file = tmp_path / "config.conf"
    file.write_text((DATA / "kubeadm-1.36.yaml").read_text().replace('mode: ""', "mode: ipvs"))
    loaded = load(f"--config={file}")
    assert (loaded.config.mode, loaded.ignored, loaded.warnings) == ("nftables", [], [])


@pytest.mark.parametrize("scheduler", ["lc", "wrr", "dh"])
def test_an_unsupported_scheduler_becomes_random_with_a_warning(scheduler: str) -> None:
    loaded = load(IPVS, f"--ipvs-scheduler={scheduler}")
    (warning,) = loaded.warnings
    assert loaded.config.algorithm == "random"
    assert warning.startswith(f"IPVS scheduler {scheduler} has no equivalent")


def test_fallback_is_iptables_mode_with_round_robin() -> None:
    loaded = fallback(load(IPVS))
    assert (loaded.config.mode, loaded.config.algorithm) == ("iptables", "round-robin")
    assert loaded.fallback is None


@pytest.mark.parametrize("scheduler", ["sh", "mh"])
def test_hashing_becomes_random_with_a_warning_in_the_fallback(scheduler: str) -> None:
    loaded = fallback(load(IPVS, f"--ipvs-scheduler={scheduler}"))
    (warning,) = loaded.warnings
    assert loaded.config.algorithm == "random"
    assert warning.startswith(f"IPVS scheduler {scheduler} needs mode nftables")


def test_explicit_source_hash_is_an_error_in_the_fallback() -> None:
    loaded = load(IPVS, "--algorithm=source-hash")
    with pytest.raises(click.UsageError, match="source-hash is not supported in iptables mode"):
        fallback(loaded)


@pytest.mark.parametrize("mode", ["iptables", "nftables"])
def test_overriding_the_mode_of_an_ipvs_file_keeps_the_ipvs_defaults(
    mode: str, tmp_path: Path
) -> None:
    loaded = load(ipvs_file(tmp_path), f"--proxy-mode={mode}")
    assert (loaded.config.mode, loaded.fallback) == (mode, None)
    assert (loaded.config.algorithm, loaded.config.node_port_addresses) == ("round-robin", ("all",))


def test_an_explicit_algorithm_overrides_the_scheduler(tmp_path: Path) -> None:
    """``--ipvs-scheduler`` selects the load-balancing algorithm only if ``algorithm`` isn't set.

    Here, the file explicitly sets ``algorithm`` to its default, ``random``. That is enough to
    override the flag, although flags normally take precedence over the file.
    """
    loaded = load(ipvs_file(tmp_path, "algorithm: random"), "--ipvs-scheduler=sh")
    assert loaded.config.algorithm == "random"
    assert loaded.ignored == ["--ipvs-scheduler=sh: overridden by algorithm (file)"]


def test_the_scheduler_flag_overrides_the_file(tmp_path: Path) -> None:
    loaded = load(ipvs_file(tmp_path, "ipvs: {scheduler: lc}"), "--ipvs-scheduler=sh")
    assert loaded.config.algorithm == "source-hash"


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("", None),
        ("iptables: {localhostNodePorts: true}", None),
        ("nodePortAddresses: [primary]", ("192.0.2.1",)),
        ("nodePortAddresses: [198.51.100.0/24]", ("198.51.100.1",)),
    ],
)
def test_node_ports_are_served_on_the_same_addresses_as_in_ipvs_mode(
    text: str, addresses: tuple[str, ...] | None, tmp_path: Path
) -> None:
    """ipvs mode doesn't serve node ports on 127.0.0.1, and the translation must preserve that.

    ``addresses`` lists the IPs that should serve node ports. None means every non-loopback IP.
    """
    loaded = load(ipvs_file(tmp_path, text))
    facts = KernelFacts(addresses=("127.0.0.1/8", "192.0.2.1/24", "198.51.100.1/24"))
    for config in (loaded.config, fallback(loaded).config):
        node = node_config(Family.V4, node_settings(config), NodeInfo(ips=("192.0.2.1",)), facts)
        assert (node.node_port_ips, node.localhost_node_ports) == (addresses, False)


def test_the_localhost_keyword_enables_loopback_node_ports_in_both_modes() -> None:
    loaded = load(IPVS, "--nodeport-addresses=all,localhost")
    assert node_settings(loaded.config).localhost_node_ports
    assert node_settings(fallback(loaded).config).localhost_node_ports


def test_the_ipvs_sync_periods_are_applied(tmp_path: Path) -> None:
    text = "ipvs: {syncPeriod: 20s, minSyncPeriod: 2s}\niptables: {syncPeriod: 9s}"
    from_file = load(ipvs_file(tmp_path, text))
    from_flags = load(IPVS, "--ipvs-sync-period=20s", "--ipvs-min-sync-period=2s")
    for config in (from_file.config, from_flags.config):
        assert (config.sync_period, config.min_sync_period) == (20.0, 2.0)


def test_error_for_an_invalid_sync_period_names_the_ipvs_key(tmp_path: Path) -> None:
    with pytest.raises(click.UsageError) as error:
        load(ipvs_file(tmp_path, "ipvs: {syncPeriod: soon}"))
    assert "ipvs.syncPeriod: 'soon' is not a duration" in error.value.format_message()
