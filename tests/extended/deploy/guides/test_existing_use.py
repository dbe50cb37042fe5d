"""Test the commands that look at what a cluster uses before they change anything."""

import re
import sys

import pytest
import yaml

from agent.proxy.state.limits import MAX_FAMILY_SOURCE_RANGES, MAX_SOURCE_RANGES
from tests.extended.deploy import kubeadm
from tests.extended.deploy.guides.reader import (
    CANARY,
    KUBE_PROXY,
    OTHER,
    SHOP_SERVICES,
    Reader,
    add_kube_proxy,
    add_service,
)
from tests.extended.deploy.guides.simulated_nodes import (
    CONFIG_MAPS,
    NODES,
)
from tests.support import programs
from tests.support.deploy.guides import Section
from tests.support.objects import Object
from tests.support.paths import DEPLOY, ROOT

pytestmark = pytest.mark.root

EXTERNAL_IPS, LOCALHOST = "ONENTH_ALLOWED_EXTERNAL_IPS", "ONENTH_IPTABLES_LOCALHOST_NODEPORTS"
PORT_FORWARD = ROOT / "tests/extended/deploy/guides/port_forward.py"


def test_the_first_command_lists_the_external_ips_in_use(shop: Reader) -> None:
    command = Section.INSTALL_ALONGSIDE.examples[0].command

    assert shop.run(command) == (0, "shop/web 198.51.100.7\n")


def serve_counters(reader: Reader, *values: str) -> None:
    """Stand in for the kubelets' port-forwards, to pods whose counters have these values in turn.

    A pod with an empty value has no counter, and one with "down" can't be reached.
    """
    (reader.directory / "counters").write_text("\n".join(values), "utf-8")
    kubectl = reader.directory / "bin/kubectl"
    kubectl.parent.mkdir()
    kubectl.write_text(
        f"""#!/bin/sh
        case "$*" in *port-forward*) exec {sys.executable} {PORT_FORWARD} "$@" ;; esac
        exec {programs.require("kubectl")} "$@"
        """,
        "utf-8",
    )
    kubectl.chmod(0o755)
    reader.variables["PATH"] = f"{kubectl.parent}:{reader.variables['PATH']}"


def chart_settings(reader: Reader) -> dict[str, object]:
    values = yaml.safe_load(reader.run("helm get values onenth -n kube-system -o yaml")[1])
    return dict(values.get("settings", {}))


@pytest.fixture(name="closing")
def _closing(shop: Reader, alongside: Reader) -> Reader:
    """A reader with a node port and an external IP, who has just installed the chart."""
    assert shop is alongside
    return shop


def test_a_cluster_that_uses_neither_closes_external_ips_and_localhost(migrated: Reader) -> None:
    migrated.follow(Section.CLOSE_DEFAULTS)

    migrated.expect_settings(**{EXTERNAL_IPS: "none", LOCALHOST: "false"})


def test_closing_prints_what_the_guide_shows(closing: Reader) -> None:
    serve_counters(closing, "0", "0")
    (command,) = closing.commands(Section.CLOSE_DEFAULTS)

    assert closing.run(command)[1].splitlines() == Section.CLOSE_DEFAULTS.examples[0].output


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_exactly_the_external_ips_that_kube_proxy_serves_are_allowed(
    closing: Reader, shell: str
) -> None:
    closing.shell = shell
    serve_counters(closing, "0", "0")
    add_service(closing, "both", externalIPs=["2001:db8::7", "198.51.100.7"])
    add_service(closing, "headless", externalIPs=["203.0.113.1"], clusterIP="None")
    labels = {"service.kubernetes.io/service-proxy-name": "other"}
    add_service(closing, "other", externalIPs=["203.0.113.2"], metadata={"labels": labels})

    closing.follow(Section.CLOSE_DEFAULTS)

    assert chart_settings(closing) == {EXTERNAL_IPS: "198.51.100.7,2001:db8::7", LOCALHOST: False}


def test_localhost_is_closed_if_a_migrated_node_has_counted_nothing(closing: Reader) -> None:
    """The agent prints its counters as floats."""
    serve_counters(closing, "0", "0.0")

    closing.follow(Section.CLOSE_DEFAULTS)

    assert chart_settings(closing)[LOCALHOST] is False


@pytest.mark.parametrize("counters", [("0", "1e+06"), ("down", "3")])
def test_localhost_stays_open_if_any_node_has_counted_a_packet(
    closing: Reader, counters: tuple[str, str]
) -> None:
    serve_counters(closing, *counters)

    closing.follow(Section.CLOSE_DEFAULTS)

    assert chart_settings(closing)[LOCALHOST] is True


@pytest.mark.parametrize(("counter", "answer"), [("", True), ("down", False)])
def test_a_counter_that_cannot_be_read_leaves_localhost_to_the_reader(
    closing: Reader, counter: str, *, answer: bool
) -> None:
    serve_counters(closing, "0", counter)

    assert "set MIGRATION_ASSUME_LOCALHOST" in closing.fail(Section.CLOSE_DEFAULTS)
    assert chart_settings(closing) == {EXTERNAL_IPS: "198.51.100.7"}

    closing.variables["MIGRATION_ASSUME_LOCALHOST"] = str(answer).lower()
    closing.follow(Section.CLOSE_DEFAULTS)
    assert chart_settings(closing)[LOCALHOST] is answer


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ("mode: ipvs", {EXTERNAL_IPS}),
        ("mode: nftables", {EXTERNAL_IPS}),
        ("iptables: {localhostNodePorts: false}", {EXTERNAL_IPS}),
        ("metricsBindAddress: '[::]:9249'", {EXTERNAL_IPS, LOCALHOST}),
    ],
)
def test_closing_follows_kube_proxys_configuration(
    shop: Reader, fields: str, expected: set[str]
) -> None:
    add_kube_proxy(shop.nodes)
    shop.nodes.send(
        "PATCH", f"{CONFIG_MAPS}/{KUBE_PROXY}", {"data": kubeadm.kube_proxy_files(fields)}
    )
    shop.follow(Section.INSTALL)
    shop.expect(KUBE_PROXY, KUBE_PROXY)
    serve_counters(shop, "1", "1")
    shop.variables["METRICS_PORT"] = "9249"

    shop.follow(Section.CLOSE_DEFAULTS)

    assert chart_settings(shop).keys() == expected


@pytest.mark.parametrize(
    ("addresses", "warns"),
    [("0.0.0.0/0, 127.0.0.1/32", True), ("127.0.0.1/32, localhost", False), ("primary", False)],
)
def test_closing_says_if_only_a_newer_kube_proxy_serves_localhost(
    shop: Reader, addresses: str, *, warns: bool
) -> None:
    add_kube_proxy(shop.nodes)
    config = kubeadm.kube_proxy_files("mode: nftables")["config.conf"]
    listed = yaml.safe_dump(yaml.safe_load(f"nodePortAddresses: [{addresses}]"))
    files = {"config.conf": config.replace("nodePortAddresses: null\n", listed)}
    shop.nodes.send("PATCH", f"{CONFIG_MAPS}/{KUBE_PROXY}", {"data": files})
    shop.follow(Section.INSTALL)
    (command,) = shop.commands(Section.CLOSE_DEFAULTS)

    assert ("kube-proxy 1.38 serves" in shop.run(command)[1]) is warns


def test_closing_allows_no_external_ip_that_kube_proxys_feature_gate_denies(shop: Reader) -> None:
    add_kube_proxy(shop.nodes)
    config = kubeadm.kube_proxy_files("mode: nftables")["config.conf"]
    data = {"config.conf": f"{config}\nfeatureGates:\n  AllowServiceExternalIPs: false\n"}
    shop.nodes.send("PATCH", f"{CONFIG_MAPS}/{KUBE_PROXY}", {"data": data})

    shop.follow(Section.INSTALL, Section.CLOSE_DEFAULTS)

    assert chart_settings(shop) == {}


@pytest.mark.usefixtures("shop")
def test_migrate_first_names_the_services_whose_source_ranges_get_stricter(
    prepared: Reader,
) -> None:
    vip, vip6 = {"ip": "192.0.2.7"}, {"ip": "2001:db8::7"}
    ranges: Object = {"loadBalancerSourceRanges": [" 10.0.0.0/8"]}
    dual: Object = {"ipFamilyPolicy": "RequireDualStack", "ingress": [vip, vip6]}
    legacy = {"service.beta.kubernetes.io/load-balancer-source-ranges": "10.0.0.0/8,\n10.1.0.0/16"}
    tags = "service.beta.kubernetes.io/azure-allowed-service-tags"
    addresses = [{"type": "InternalIP", "address": "192.0.2.1"}]
    prepared.nodes.send("PATCH", f"{NODES}/{OTHER}/status", {"status": {"addresses": addresses}})
    many = [f"10.{i // 256}.{i % 256}.0/24" for i in range(2501)]
    ports = [{"name": f"p{port}", "port": port} for port in range(1, 21)]
    stricter: dict[str, Object] = {
        "annotation": {"metadata": {"annotations": legacy}},
        "blank-tags": {"metadata": {"annotations": legacy | {tags: " ,\n"}}},
        "one-family": dual | {"loadBalancerSourceRanges": ["0.0.0.0/0"]},
        "external": ranges | {"externalIPs": [vip["ip"]], "ingress": [vip | {"ipMode": "Proxy"}]},
        "requested": ranges | {"externalIPs": ["192.0.2.8"], "loadBalancerIP": "192.0.2.8"},
        "node-ip": ranges | {"ingress": [{"ip": "192.0.2.1"}]},
        "many": {"loadBalancerSourceRanges": many, "ports": ports},
    }
    same: dict[str, Object] = {
        "field": ranges | {"metadata": {"annotations": legacy}, "externalIPs": ["192.0.2.70"]},
        "cluster-ip": ranges | {"clusterIP": "10.96.0.77", "ingress": [{"ip": "10.96.0.77"}]},
        "just-enough": {"loadBalancerSourceRanges": many[:-1], "ports": ports},
        "azure": {"metadata": {"annotations": legacy | {tags: "AzureCloud"}}},
        "hostname": {"metadata": {"annotations": legacy}, "ingress": [{"hostname": "lb.example"}]},
        "proxy": {"metadata": {"annotations": legacy}, "ingress": [vip | {"ipMode": "Proxy"}]},
        "two-families": dual | {"loadBalancerSourceRanges": ["10.0.0.0/8", "fd00::/8"]},
        "unserved-family": ranges | {"ingress": [vip, vip6]},
        "open": {"loadBalancerSourceRanges": ["0.0.0.0/0"], "externalIPs": [vip["ip"]]},
        "unrestricted": {"externalIPs": [vip["ip"]]},
    }
    for name, fields in (stricter | same).items():
        add_service(prepared, name, **{"ingress": [vip], **fields})
    assert len(prepared.nodes.send("GET", SHOP_SERVICES)["items"]) == len(stricter | same) + 2

    for prepared.shell in ("bash", "zsh"):
        status, output = prepared.run(next(prepared.commands(Section.MIGRATE_CANARY)))

        before_switching = output.partition(CANARY)[0]
        assert (status, set(re.findall(r"shop/(\S+):", before_switching))) == (0, set(stricter))


def test_migrate_knows_the_limit_on_source_ranges() -> None:
    script = (DEPLOY / "migration.sh").read_text("utf-8")

    limits = re.findall(r"^_MAX_\w*SOURCE_RANGES=(\d+)", script, re.MULTILINE)

    assert list(map(int, limits)) == [MAX_SOURCE_RANGES, MAX_FAMILY_SOURCE_RANGES]
