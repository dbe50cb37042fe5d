"""Tests for merging and validating settings from flags, environment variables and a file."""

import re
from collections.abc import Callable
from pathlib import Path

import click
import pytest
import yaml

from agent.addresses import Family
from agent.proxy.config.click_options import SETTINGS
from agent.proxy.config.loader import load
from agent.proxy.config.value_types import as_text
from tests.support.paths import DATA

ONENTH = "apiVersion: onenth.dev/v1alpha1\nkind: OnenthConfiguration\n"
KUBE_PROXY = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n"
#: The file that kubeadm 1.36 puts in the ``kube-proxy`` ConfigMap of a single-stack cluster.
KUBEADM = DATA / "kubeadm-1.36.yaml"


@pytest.fixture(name="write")
def _write(tmp_path: Path) -> Callable[[str], str]:
    """Return a function that writes a configuration file and returns the --config flag for it."""

    def write(text: str) -> str:
        file = tmp_path / "config.yaml"
        file.write_text(text)
        return f"--config={file}"

    return write


def test_defaults_match_kube_proxy() -> None:
    """The exceptions are minSyncPeriod, and the two settings in ``test_exposure``."""
    config = load().config
    assert config.healthz_bind_address == "0.0.0.0:10256"
    assert config.metrics_bind_address == "127.0.0.1:10249"
    assert config.detect_local_mode == "ClusterCIDR"
    assert (config.iptables.sync_period, config.iptables.min_sync_period) == (30.0, "auto")
    assert config.iptables.masquerade_bit == 14
    assert (config.conntrack.max_per_core, config.conntrack.min) == (32768, 131072)
    assert config.conntrack.tcp_established_timeout == 86400.0
    assert config.conntrack.tcp_close_wait_timeout == 3600.0
    assert config.conntrack.tcp_be_liberal is False
    assert (config.hostname_override, config.ip_families, config.node_ips) == ("", (), ())


@pytest.mark.parametrize(
    ("line", "flag", "is_reported"),
    [
        ("mode: nftables", "--proxy-mode=iptables", True),
        ("mode: ipvs", "--proxy-mode=iptables", True),
        ("mode: iptables", "--proxy-mode=ipvs", True),
        ("clusterCIDR: invalid", "--cluster-cidr=10.8.0.0/16", True),
        ("mode: ipvs", "--proxy-mode=ipvs", False),
        ('mode: ""', "--proxy-mode=nftables", False),
        ("healthzBindAddress: 0.0.0.0", "--healthz-bind-address=0.0.0.0:10256", False),
        ("iptables: {syncPeriod: 60s}", "--iptables-sync-period=1m", False),
        ("iptables: {syncPeriod: 0s}", "--iptables-sync-period=1m", False),
    ],
)
def test_an_override_is_reported_only_if_it_changes_a_value_in_the_file(
    write: Callable[[str], str], line: str, flag: str, *, is_reported: bool
) -> None:
    loaded = load(write(KUBE_PROXY + line), flag)

    assert loaded.ignored == ([f"{line} (file): overridden by {flag}"] if is_reported else [])


def test_precedence_is_flag_then_env_var_then_file_then_default(
    write: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ONENTH_IPTABLES_SYNC_PERIOD", "42s")
    monkeypatch.setenv("ONENTH_IPTABLES_MIN_SYNC_PERIOD", "5s")
    file = write("iptables: {syncPeriod: 41s, minSyncPeriod: 4s, masqueradeBit: 4}\n")
    loaded = load(file, "--iptables-sync-period=43s")
    assert loaded.config.iptables.sync_period == 43.0
    assert loaded.config.iptables.min_sync_period == 5.0
    assert loaded.config.iptables.masquerade_bit == 4
    assert loaded.sources["iptables.syncPeriod"] == "flag"
    assert loaded.sources["iptables.minSyncPeriod"] == "env"
    assert loaded.sources["iptables.masqueradeBit"] == "file"
    assert loaded.sources["dispatch"] == "default"


#: A valid, non-default value for every setting.
NON_DEFAULT_VALUES = {
    "clientConnection.kubeconfig": "/tmp/kubeconfig",  # noqa: S108  the path is never opened
    "apiServer": "https://192.0.2.1:6443",
    "tlsServerName": "api.example",
    "apiReadTimeout": "7s",
    "manifests": "/srv,/opt",
    "hostnameOverride": "node-a",
    "nodeIP": "192.0.2.7",
    "bindAddress": "192.0.2.8",
    "healthzBindAddress": "127.0.0.1:1",
    "metricsBindAddress": "127.0.0.1:2",
    "metricsServiceNames": "true",
    "bindAddressHardFail": "true",
    "clusterCIDR": "10.0.0.0/8",
    "detectLocalMode": "NodeCIDR",
    "detectLocal.bridgeInterface": "br0",
    "detectLocal.interfaceNamePrefix": "veth",
    "nodePortAddresses": "primary",
    "allowedExternalIPs": "all",
    "allowedLoadBalancerIPs": "203.0.113.0/24",
    "mode": "nftables",
    "iptables.backend": "legacy",
    "iptables.masqueradeBit": "3",
    "iptables.masqueradeAll": "true",
    "iptables.localhostNodePorts": "true",
    "iptables.syncPeriod": "7s",
    "iptables.minSyncPeriod": "7s",
    "dispatch": "tree",
    "failover": "eject",
    "algorithm": "round-robin",
    "ipFamilies": "IPv6",
    "conntrack.maxPerCore": "3",
    "conntrack.min": "3",
    "conntrack.tcpEstablishedTimeout": "7s",
    "conntrack.tcpCloseWaitTimeout": "7s",
    "conntrack.tcpBeLiberal": "true",
    "conntrack.udpTimeout": "7s",
    "conntrack.udpStreamTimeout": "7s",
    "logging.format": "json",
    "logging.verbosity": "3",
}


@pytest.mark.parametrize("key", SETTINGS)
def test_every_setting_can_be_set_by_flag_env_var_or_file(
    key: str, write: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text, setting = NON_DEFAULT_VALUES[key], SETTINGS[key]
    section, _, name = key.rpartition(".")
    content = {section: {name: text}} if section else {name: text}
    flag, file = load(f"{setting.opts[0]}={text}"), load(write(yaml.safe_dump(content)))
    monkeypatch.setenv(setting.envvar[0], text)
    for loaded, source in ((flag, "flag"), (load(), "env"), (file, "file")):
        assert (as_text(loaded.values[key]), loaded.sources[key]) == (text, source)


def test_the_file_generated_by_kubeadm_is_accepted() -> None:
    """kubeadm writes out unset fields as empty values, which must select the defaults."""
    loaded = load(f"--config={KUBEADM}")
    config = loaded.config
    assert loaded.ignored == []
    assert config.client_connection.kubeconfig == "/var/lib/kube-proxy/kubeconfig.conf"
    assert config.cluster_cidr == ("10.244.0.0/16",)
    assert config.conntrack.max_per_core == 0
    assert config.conntrack.min == 131072
    assert config.conntrack.udp_timeout == 0.0
    assert config.healthz_bind_address == "0.0.0.0:10256"
    assert config.metrics_bind_address == "127.0.0.1:10249"
    assert (config.iptables.sync_period, config.iptables.min_sync_period) == (30.0, "auto")
    assert config.iptables.localhost_node_ports is True


def test_kube_proxy_settings_without_effect_are_reported(write: Callable[[str], str]) -> None:
    """In a KubeProxyConfiguration, unknown keys and settings for other modes aren't errors."""
    loaded = load(
        write(
            KUBE_PROXY + "mode: iptables\n"
            "ipvs: {scheduler: rr, tcpTimeout: 0s}\n"
            "configSyncPeriod: 15m0s\n"
            "logging: {format: text}\n"
            "iptables: {syncPeriods: 3s}\n"
        )
    )
    assert loaded.ignored == [
        "configSyncPeriod: 15m0s: not supported by onenth",
        "iptables.syncPeriods: 3s: not supported by onenth (did you mean iptables.syncPeriod?)",
        "ipvs.scheduler: rr: only used in ipvs mode",
    ]
    assert loaded.config.logging.format == "text"


@pytest.mark.parametrize(("text", "seconds"), [("auto", None), ("0s", 0.0), ("1s", 1.0)])
def test_minimum_sync_period_is_auto_or_a_duration(text: str, seconds: float | None) -> None:
    assert load(f"--iptables-min-sync-period={text}").config.min_sync_period == seconds


def test_zero_in_an_onenth_file_means_zero(write: Callable[[str], str]) -> None:
    """Zero and empty values are taken literally in an OnenthConfiguration.

    In a KubeProxyConfiguration, the same values would select the defaults.
    """
    config = load(
        write(ONENTH + "iptables: {minSyncPeriod: 0s}\nmetricsBindAddress: ''\nclusterCIDR:\n")
    ).config
    assert config.iptables.min_sync_period == 0.0
    assert config.metrics_bind_address == ""
    assert config.cluster_cidr == ()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: [", "expected node content"),
        ("clusterCIDR: 10.8.0.0/16,10.9.0.0/16\n", "more than one CIDR for an IP family"),
        ("- a\n- b\n", "expected a mapping"),
        ("a: 1\n---\nb: 2\n", "remove the documents after the first one"),
        ("apiVersion: v1\nkind: ConfigMap\n", "expected kind OnenthConfiguration"),
        ("apiVersion: onenth.dev/v1\n", "expected kind OnenthConfiguration"),
        (ONENTH + "dispatch: flat\ndispatch: tree\n", "duplicate key dispatch"),
        (ONENTH + "iptables: &a {ipvs: *a}\n", "recursion"),
        (ONENTH + "yes: 1\n", "unknown keys in .*: yes"),
        ("conntrack: 5\nclusterCidr: a\n", r"conntrack.*, clusterCidr \(did you mean clusterCIDR"),
        ("iptables: {masqueradeBit: 32}\n", "iptables.masqueradeBit in the configuration file: 32"),
        ("ipFamilies: [IPv4, {a: b}]\n", "ipFamilies in the configuration file: .* is not auto"),
    ],
)
def test_error_for_an_invalid_file_includes_the_reason(
    text: str, message: str, write: Callable[[str], str]
) -> None:
    with pytest.raises(click.UsageError) as error:
        load(write(text))
    assert re.search(message, error.value.format_message())


def test_a_missing_or_binary_file_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "binary").write_bytes(b"\xff\xfe\x00")
    for name in ("missing", "binary"):
        with pytest.raises(click.UsageError, match=f"cannot read configuration file .*{name}"):
            load(f"--config={tmp_path / name}")


def test_service_link_env_vars_are_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kubelet injects ``ONENTH_*`` variables if a Service is named onenth or onenth-metrics.

    Any other unknown variable with that prefix is an error.
    """
    for name in ("SERVICE_HOST", "SERVICE_PORT", "METRICS_SERVICE_PORT_HTTP"):
        monkeypatch.setenv(f"ONENTH_{name}", "10.0.0.1")
    monkeypatch.setenv("ONENTH_PORT", "tcp://10.0.0.1:10249")
    monkeypatch.setenv("ONENTH_METRICS_PORT_10249_TCP_ADDR", "10.0.0.1")
    load()
    monkeypatch.setenv("ONENTH_DISPATCHES", "tree")
    with pytest.raises(click.UsageError, match=r"DISPATCHES \(did you mean ONENTH_DISPATCH\?"):
        load()


@pytest.mark.parametrize(
    ("variable", "ending"),
    [
        ("ONENTH_MODE", "mean ONENTH_PROXY_MODE?)"),
        ("ONENTH_NODE_NAME", "mean ONENTH_HOSTNAME_OVERRIDE?)"),
        ("ONENTH_BACKEND", "mean ONENTH_IPTABLES_BACKEND?)"),
        ("ONENTH_FAILOVR", "mean ONENTH_FAILOVER?)"),
        ("ONENTH_DEBUG", "ONENTH_DEBUG"),
    ],
)
def test_unknown_variable_is_matched_against_keys_and_flags(
    monkeypatch: pytest.MonkeyPatch, variable: str, ending: str
) -> None:
    monkeypatch.setenv(variable, "x")

    with pytest.raises(click.UsageError) as error:
        load()

    assert error.value.message.endswith(ending)


def test_no_env_var_collides_with_a_service_link() -> None:
    """No setting's variable may look like one that the kubelet injects for a Service.

    For example, a Service named onenth-metrics gives pods ``ONENTH_METRICS_PORT``. If a setting
    used that variable, creating the Service would reconfigure onenth.
    """
    endings = ("_SERVICE_HOST", "_SERVICE_PORT", "_PORT", "_PROTO", "_ADDR")
    variables = [setting.envvar[0] for setting in SETTINGS.values()]
    assert not [name for name in variables if name.endswith(endings)]
    assert len(set(variables)) == len(SETTINGS)


@pytest.mark.parametrize(
    ("variables", "name"),
    [
        ({"NODE_NAME": "node-a"}, "node-a"),
        ({"NODE_NAME": "node-a", "ONENTH_HOSTNAME_OVERRIDE": "node-b"}, "node-b"),
        ({"NODE_NAME": ""}, ""),
        ({"HOSTNAME": "node-c"}, ""),
    ],
)
def test_the_node_name_never_defaults_to_the_hostname(
    variables: dict[str, str], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ONENTH_HOSTNAME_OVERRIDE takes precedence over NODE_NAME, and HOSTNAME is ignored."""
    for variable, text in variables.items():
        monkeypatch.setenv(variable, text)
    assert load().config.hostname_override == name


def test_manifests_override_a_kubeconfig_of_lower_precedence(write: Callable[[str], str]) -> None:
    """The agent reads Services from either manifests or an API server, never both.

    The ``--manifests`` flag overrides a kubeconfig set in the configuration file. Passing both
    ``--manifests`` and ``--kubeconfig`` is an error, because flags have equal precedence.
    """
    loaded = load("--manifests=a", write("clientConnection: {kubeconfig: k}\n"))
    assert loaded.config.manifests == ("a",)
    assert loaded.config.client_connection.kubeconfig == ""
    assert loaded.ignored == ["clientConnection.kubeconfig (file): overridden by manifests (flag)"]
    with pytest.raises(click.UsageError, match="are both set"):
        load("--manifests=a", "--kubeconfig=k")


@pytest.mark.parametrize(
    ("healthz", "metrics", "conflict"),
    [
        ("127.0.0.1:80", "127.0.0.1:80", True),
        ("0.0.0.0:80", "127.0.0.1:80", True),
        ("127.0.0.1:80", "[::]:80", True),
        ("127.0.0.1:80", "127.0.0.2:80", False),
        ("127.0.0.1:0", "127.0.0.1:0", False),
        ("", "127.0.0.1:80", False),
    ],
)
def test_the_health_and_metrics_addresses_must_not_conflict(
    healthz: str, metrics: str, *, conflict: bool
) -> None:
    """A wildcard IP overlaps with any IP. Port 0 picks a free port, and "" disables the server."""
    flags = f"--healthz-bind-address={healthz}", f"--metrics-bind-address={metrics}"
    if conflict:
        with pytest.raises(click.UsageError, match="use the same port 80"):
            load(*flags)
    else:
        assert load(*flags).config.healthz_bind_address == healthz


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--iptables-min-sync-period=2m"], "minSyncPeriod 2m0s is longer than .* 30s"),
        (["--detect-local-mode=BridgeInterface"], "requires detectLocal.bridgeInterface"),
        (["--detect-local-mode=InterfaceNamePrefix"], "requires detectLocal.interfaceNamePrefix"),
    ],
)
def test_inconsistent_settings_are_an_error(flags: list[str], message: str) -> None:
    with pytest.raises(click.UsageError, match=message):
        load(*flags)


@pytest.mark.parametrize("source", ["flag", "env", "file"])
@pytest.mark.parametrize(
    ("algorithm", "remedy"),
    [
        ("fastest", "is not one of 'random', 'round-robin', 'source-hash'"),
        ("source-hash", "set mode to nftables, or algorithm to random or round-robin"),
    ],
)
def test_error_for_an_unsupported_algorithm_suggests_a_fix(
    algorithm: str,
    remedy: str,
    source: str,
    write: Callable[[str], str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """source-hash is a valid algorithm, but not in iptables mode, which is the default."""
    flags = {"flag": [f"--algorithm={algorithm}"], "file": [write(f"algorithm: {algorithm}")]}
    if source == "env":
        monkeypatch.setenv("ONENTH_ALGORITHM", algorithm)
    with pytest.raises(click.UsageError, match=remedy):
        load(*flags.get(source, ()))


def test_source_hash_is_accepted_in_nftables_mode() -> None:
    config = load("--proxy-mode=nftables", "--algorithm=source-hash").config
    assert config.algorithm == "source-hash"


def test_an_ipv6_bind_address_makes_the_servers_default_to_ipv6() -> None:
    """As in kube-proxy, the health and metrics servers default to the IP family of bindAddress."""
    config = load("--bind-address=2001:db8::7", "--metrics-bind-address=:1").config
    assert config.healthz_bind_address == "[::]:10256"
    assert config.metrics_bind_address == "[::]:1"
    assert config.node_ips == ("2001:db8::7",)
    config = load("--bind-address=192.0.2.1", "--node-ip=192.0.2.2,fd00::2").config
    assert config.node_ips == ("192.0.2.2", "fd00::2")


def test_a_printed_configuration_can_be_read_again(write: Callable[[str], str]) -> None:
    """The output of ``onenth config -o yaml`` is equivalent to the flags that produced it."""
    loaded = load(
        "--ip-families=IPv6,IPv4", "--iptables-sync-period=1m0.5s", "--metrics-bind-address=",
        "--nodeport-addresses=192.0.2.0/24,fd00::/64", "--masquerade-all", "--node-name=node-a",
    )  # fmt: skip
    assert loaded.config.ip_families == (Family.V6, Family.V4)
    assert load(write(yaml.safe_dump(loaded.as_file()))).config == loaded.config


def test_only_settings_that_differ_from_defaults_count_as_changed() -> None:
    """Explicitly passing the default value, here 30s, isn't a change."""
    assert load("--iptables-sync-period=30s").changed() == {}
    assert load("-f", "a", "--masquerade-all").changed() == {
        "manifests": "a",
        "iptables.masqueradeAll": "true",
    }
