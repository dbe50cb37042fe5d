"""Tests that external IPs, node ports on 127.0.0.1 and names in public metrics are opt-in."""

from collections.abc import Callable
from pathlib import Path

import click
import pytest
import yaml

from agent.addresses import Family
from agent.proxy.config.loader import LoadedConfig, load
from agent.proxy.config.settings import address_policy, metrics_name_services, node_settings
from agent.proxy.state.node import needs_route_localnet

Loader = Callable[..., LoadedConfig]
KUBE_PROXY = "kind: KubeProxyConfiguration"
LOOPBACK = "nodePortAddresses: [127.0.0.0/8]"
ANY_IP = None
NO_IP = ()


@pytest.fixture(name="load_with")
def _load_with(tmp_path: Path) -> Loader:
    """Return a function that loads a file with the given YAML fields, and flags."""

    def load_with(fields: str, flags: str = "") -> LoadedConfig:
        path = tmp_path / "config.yaml"
        path.write_text(f"{{{fields}}}", "utf-8")
        return load(f"--config={path}", *flags.split())

    return load_with


def serves_localhost(loaded: LoadedConfig) -> bool:
    return needs_route_localnet(Family.V4, node_settings(loaded.config))


@pytest.mark.parametrize(
    ("fields", "flags", "allowed"),
    [
        ("", "", NO_IP),
        ("kind: OnenthConfiguration", "", NO_IP),
        ("allowedExternalIPs: []", "", NO_IP),
        ("allowedExternalIPs: ''", "", NO_IP),
        ("allowedExternalIPs: null", "", NO_IP),
        ("", "--allowed-external-ips=,", NO_IP),
        ("", "--proxy-mode=ipvs", NO_IP),
        ("allowedExternalIPs: all", "", ANY_IP),
        ("allowedExternalIPs: [all]", "", ANY_IP),
        ("allowedExternalIPs: all", "--allowed-external-ips=", NO_IP),
        ("", "--allowed-external-ips=0.0.0.0/0,::/0", ("0.0.0.0/0", "::/0")),
        ("", "--feature-gates=AllowServiceExternalIPs=true", ANY_IP),
        (KUBE_PROXY, "", ANY_IP),
        (f"{KUBE_PROXY}, mode: nftables", "", ANY_IP),
        (f"{KUBE_PROXY}, mode: ipvs", "", ANY_IP),
        (f"{KUBE_PROXY}, allowedExternalIPs: none", "", NO_IP),
        (f"{KUBE_PROXY}, allowedExternalIPs: []", "", NO_IP),
        (KUBE_PROXY, "--allowed-external-ips=none", NO_IP),
    ],
)
def test_external_ips_are_allowed_only_on_request(
    load_with: Loader, fields: str, flags: str, allowed: tuple[str, ...] | None
) -> None:
    assert address_policy(load_with(fields, flags).config).external == allowed


@pytest.mark.parametrize(
    ("fields", "flags", "is_served"),
    [
        ("", "", False),
        ("nodePortAddresses: [all]", "", False),
        ("nodePortAddresses: [0.0.0.0/0]", "", False),
        ("", "--iptables-localhost-nodeports", True),
        ("iptables: {localhostNodePorts: true}", "", True),
        ("nodePortAddresses: [primary, localhost]", "", True),
        ("mode: nftables", "--nodeport-addresses=primary,localhost", True),
        ("mode: nftables", "--nodeport-addresses=127.0.0.1/32", True),
        ("nodePortAddresses: [localhost]", "--iptables-localhost-nodeports=false", False),
        (KUBE_PROXY, "", True),
        (f"{KUBE_PROXY}, mode: '', iptables: {{localhostNodePorts: null}}", "", True),
        (f"{KUBE_PROXY}, nodePortAddresses: [0.0.0.0/0]", "", True),
        (f"{KUBE_PROXY}, nodePortAddresses: [primary]", "", False),
        (f"{KUBE_PROXY}, mode: nftables", "", False),
        (f"{KUBE_PROXY}, mode: nftables", "--proxy-mode=iptables", False),
        (f"{KUBE_PROXY}, mode: ipvs", "--proxy-mode=iptables", False),
        (KUBE_PROXY, "--iptables-localhost-nodeports=false", False),
        (f"{KUBE_PROXY}, {LOOPBACK}", "", True),
        (f"{KUBE_PROXY}, {LOOPBACK}", "--proxy-mode=nftables", True),
        (f"{KUBE_PROXY}, {LOOPBACK}, mode: ipvs", "", False),
        (f"{KUBE_PROXY}, {LOOPBACK}, mode: ipvs", "--proxy-mode=iptables", False),
        (f"{KUBE_PROXY}, {LOOPBACK}, mode: nftables", "", False),
        (
            f"{KUBE_PROXY}, {LOOPBACK}, mode: ipvs, iptables: {{localhostNodePorts: true}}",
            "",
            False,
        ),
        (f"{KUBE_PROXY}, {LOOPBACK}, mode: nftables", "--iptables-localhost-nodeports", True),
        (f"{KUBE_PROXY}, mode: nftables", "--nodeport-addresses=127.0.0.0/8", True),
        (f"{KUBE_PROXY}, mode: nftables, nodePortAddresses: [primary, localhost]", "", True),
        (f"{LOOPBACK}, mode: nftables", "", True),
    ],
)
def test_localhost_is_served_only_on_request(
    load_with: Loader, fields: str, flags: str, *, is_served: bool
) -> None:
    assert serves_localhost(load_with(fields, flags)) is is_served


def test_the_environment_closes_what_a_kube_proxy_file_opens(
    load_with: Loader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ONENTH_ALLOWED_EXTERNAL_IPS", "none")
    monkeypatch.setenv("ONENTH_IPTABLES_LOCALHOST_NODEPORTS", "false")
    loaded = load_with(KUBE_PROXY)

    assert (address_policy(loaded.config).external, serves_localhost(loaded)) == (NO_IP, False)
    assert loaded.ignored == []


@pytest.mark.parametrize("fields", ["", KUBE_PROXY])
def test_an_empty_variable_allows_no_external_ip(
    load_with: Loader, monkeypatch: pytest.MonkeyPatch, fields: str
) -> None:
    monkeypatch.setenv("ONENTH_ALLOWED_EXTERNAL_IPS", "")
    loaded = load_with(fields)

    assert (address_policy(loaded.config).external, loaded.ignored) == (NO_IP, [])


def test_an_empty_variable_that_leaves_the_files_list_in_effect_is_reported(
    load_with: Loader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ONENTH_ALLOWED_EXTERNAL_IPS", "")
    (note,) = load_with("allowedExternalIPs: [192.0.2.0/24]").ignored

    assert note.endswith("so allowedExternalIPs is 192.0.2.0/24")


def test_a_loopback_cidr_that_is_not_served_is_reported_with_the_remedy(load_with: Loader) -> None:
    (note,) = load_with(f"{KUBE_PROXY}, {LOOPBACK}, mode: nftables").ignored

    assert note.endswith("to serve node ports on 127.0.0.1, add localhost")


@pytest.mark.parametrize("fields", ["", KUBE_PROXY, "nodePortAddresses: [localhost]"])
def test_a_saved_configuration_opens_the_same_things(
    load_with: Loader, tmp_path: Path, fields: str
) -> None:
    loaded = load_with(fields)
    saved = tmp_path / "saved.yaml"
    saved.write_text(yaml.safe_dump(loaded.as_file()), "utf-8")

    assert load(f"--config={saved}").config == loaded.config


def test_a_keyword_among_cidrs_is_refused() -> None:
    with pytest.raises(click.UsageError, match="all or none can replace the whole list"):
        load("--allowed-external-ips=none,192.0.2.0/24")


def test_the_ports_of_the_kubelet_and_the_agent_are_protected() -> None:
    config = load("--healthz-bind-address=:1001", "--metrics-bind-address=:1002").config

    assert address_policy(config).host_ports >= {1001, 1002, 10250, 10255}


def test_the_allowlists_accept_bare_ips(load_with: Loader) -> None:
    loaded = load_with(
        "allowedExternalIPs: [192.0.2.7, 198.51.100.0/24]",
        "--allowed-load-balancer-ips=2001:DB8::1,203.0.113.1",
    )

    policy = address_policy(loaded.config)
    assert policy.external == ("192.0.2.7/32", "198.51.100.0/24")
    assert policy.load_balancer == ("2001:db8::1/128", "203.0.113.1/32")


@pytest.mark.parametrize(
    ("flags", "are_named"),
    [
        ("", True),
        ("--metrics-bind-address=[::1]:10249", True),
        ("--metrics-bind-address=0.0.0.0", False),
        ("--metrics-bind-address=[::]:10249", False),
        ("--metrics-bind-address=192.0.2.1:10249", False),
        ("--metrics-bind-address=0.0.0.0 --metrics-service-names", True),
    ],
)
def test_metrics_that_pods_can_read_name_services_only_on_request(flags, are_named):
    assert metrics_name_services(load(*flags.split()).config) is are_named


@pytest.mark.parametrize(
    ("fields", "flags", "addresses"),
    [
        ("nodePortAddresses: [10.0.0.0/8]", "", ("10.0.0.0/8",)),
        (KUBE_PROXY, "--nodeport-addresses=10.0.0.0/8", ("10.0.0.0/8",)),
        (f"{KUBE_PROXY}, nodePortAddresses: [10.0.0.0/8]", "", ("10.0.0.0/8", "::/0")),
        (f"{KUBE_PROXY}, nodePortAddresses: ['fd00::/8']", "", ("fd00::/8", "0.0.0.0/0")),
        (f"{KUBE_PROXY}, nodePortAddresses: [10.0.0.0/8]", "--ip-families=IPv4", ("10.0.0.0/8",)),
        (f"{KUBE_PROXY}, nodePortAddresses: [primary]", "", ("primary",)),
        (
            f"{KUBE_PROXY}, nodePortAddresses: [primary], bindAddress: 127.0.0.1",
            "",
            ("primary", "0.0.0.0/0"),
        ),
    ],
)
def test_only_a_kube_proxy_file_leaves_an_unlisted_family_open(load_with, fields, flags, addresses):
    assert load_with(fields, flags).config.node_port_addresses == addresses


@pytest.mark.parametrize(
    ("mode", "gate", "is_served"),
    [("nftables", "true", True), ("nftables", "false", False), ("ipvs", "true", False)],
)
def test_the_localhost_gate_makes_a_loopback_cidr_count_in_nftables_mode(
    load_with: Loader, mode: str, gate: str, *, is_served: bool
) -> None:
    gates = f"featureGates: {{KubeProxyNFTablesLocalhostNodePorts: {gate}}}"
    loaded = load_with(f"{KUBE_PROXY}, {LOOPBACK}, mode: {mode}, {gates}")

    assert loaded.config.iptables.localhost_node_ports is is_served


def test_the_localhost_gate_opens_nothing_without_a_loopback_cidr(load_with: Loader) -> None:
    gates = "featureGates: {KubeProxyNFTablesLocalhostNodePorts: true}"
    loaded = load_with(f"{KUBE_PROXY}, nodePortAddresses: [0.0.0.0/0], mode: nftables, {gates}")

    assert (loaded.config.iptables.localhost_node_ports, loaded.ignored) == (False, [])


def test_without_the_localhost_gate_the_note_names_the_version_that_differs(load_with) -> None:
    (note,) = load_with(f"{KUBE_PROXY}, {LOOPBACK}, mode: nftables").ignored

    assert "kube-proxy 1.38 serves a loopback CIDR" in note
