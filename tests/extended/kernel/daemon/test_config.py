"""Tests the agent with a kube-proxy config file, with manifest files, and with one IP family."""

import json
from pathlib import Path

import yaml

from tests.support import objects as builders
from tests.support.fakes.apiserver import write_kubeconfig
from tests.support.netns.running import HOST_IPS, Host
from tests.support.netns.shim import Shim
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.paths import DATA

CLUSTER_IP, POD = "10.96.0.1", "10.0.0.1"

#: The configuration that kubeadm writes to the ``kube-proxy`` ConfigMap.
KUBEADM_CONFIG = (DATA / "kubeadm-1.36.yaml").read_text(encoding="utf-8")


def test_agent_runs_with_a_kube_proxy_config_from_kubeadm(host: Host) -> None:
    """The agent takes the cluster CIDR and the kubeconfig path from the file.

    Apart from that path, the file is exactly as kubeadm wrote it.
    """
    config = host.directory / "config.conf"
    kubeconfig = write_kubeconfig(host.directory / "kubeconfig.conf", host.api)
    config_text = KUBEADM_CONFIG.replace("/var/lib/kube-proxy/kubeconfig.conf", str(kubeconfig))
    config.write_text(config_text, encoding="utf-8")
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD)))
    agent = host.agent("--config", str(config), source=None).start()
    (settings,) = agent.logged("settings that differ from the defaults")

    assert f"{POD}:8080" in str(agent.tables()["nat"])
    assert "! -s 10.244.0.0/16 -d 10.96.0.1/32" in str(agent.tables()["nat"])
    assert settings["clusterCIDR"] == "10.244.0.0/16"
    assert "iptables.syncPeriod" not in settings
    assert agent.get("/healthz").status == 200
    assert agent.metric("onenth_services") == 1


def write_manifest(directory: Path, name: str, *objects: builders.Object) -> None:
    """Write objects to a YAML file atomically, so that the agent never sees a partial file."""
    new = directory.parent / name
    new.write_text(yaml.safe_dump_all(objects), encoding="utf-8")
    new.replace(directory / name)


def test_rules_track_changes_to_manifest_files(host: Host) -> None:
    """A file is added, corrupted and removed. While corrupt, its last valid content applies."""
    directory = host.directory / "manifests"
    directory.mkdir()
    write_manifest(directory, "node.yaml", builders.node(*HOST_IPS))
    write_manifest(
        directory, "a.yaml", service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD))
    )
    agent = host.agent(source=directory).start()
    first = str(agent.tables()["nat"])
    write_manifest(
        directory, "b.yaml", service("b", "10.96.0.2"), endpoint_slice("b", endpoint("10.0.0.2"))
    )
    agent.wait_rules("10.0.0.2:8080")
    (directory / "b.yaml").write_text("kind: [", encoding="utf-8")
    line = agent.wait_logged("invalid object ignored")
    broken = str(agent.tables()["nat"])
    (directory / "b.yaml").unlink()
    agent.wait_rules("10.0.0.2:8080", gone=True)

    assert f"{POD}:8080" in first
    assert line["object"] == str(directory / "b.yaml")
    assert "10.0.0.2:8080" in broken
    assert f"{POD}:8080" in str(agent.tables()["nat"])
    assert agent.get("/healthz").status == 200


def test_manifests_without_the_node_cause_one_warning(host: Host) -> None:
    """The warning lists what the agent can't know without its Node, but Services still sync."""
    directory = host.directory / "manifests"
    directory.mkdir()
    write_manifest(
        directory, "a.yaml", service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD))
    )
    write_manifest(directory, "other.yaml", builders.node(*HOST_IPS, name="node-7"))
    agent = host.agent(source=directory).start()
    write_manifest(
        directory, "b.yaml", service("b", "10.96.0.2"), endpoint_slice("b", endpoint("10.0.0.2"))
    )
    agent.wait_rules("10.0.0.2:8080")
    warned = agent.logged("Node not found")

    assert [(line["level"], line["node"]) for line in warned] == [("warning", builders.NODE)]
    assert "pod CIDR" in warned[0]["unknown"]
    assert "create the Node" in warned[0]["remedy"]
    assert agent.get("/healthz").status == 200


def test_ipv4_only_agent_leaves_ipv6_unchanged(host: Host) -> None:
    """Even a dual-stack Service produces no IPv6 nat chains, health status or metrics."""
    host.api.put(
        service("a", CLUSTER_IP, "fd00:96::1", type="NodePort", ports=[port(node_port=30001)]),
        endpoint_slice("a", endpoint(POD), suffix="4"),
        endpoint_slice("a", endpoint("fd00::1"), suffix="6"),
    )
    agent = host.agent("--ip-families", "IPv4").start()

    assert f"{POD}:8080" in str(agent.tables()["nat"])
    assert agent.tables("IPv6").get("nat", {}).keys() <= {
        "PREROUTING", "INPUT", "OUTPUT", "POSTROUTING",
    }  # fmt: skip
    assert set(json.loads(agent.get("/healthz").body)["status"]) == {"IPv4"}
    families = {dict(labels).get("ip_family") for _, labels in agent.metrics()}
    assert families == {None, "IPv4"}


def test_unavailable_family_is_a_warning_unless_it_is_configured(
    host: Host, tmp_path: Path
) -> None:
    """If ip6tables is broken, the agent logs a warning and serves only IPv4.

    If ``--ip-families`` explicitly includes IPv6, it exits with status 3 instead.
    """
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD)))
    shim = Shim(tmp_path)
    shim.break_family("ip6tables")
    agent = host.agent(prefix=shim.prefix).start()
    (warning,) = agent.logged("IP family unavailable")
    programmed = str(agent.tables()["nat"])
    agent.stop()
    both = host.agent("--ip-families", "IPv4,IPv6", prefix=shim.prefix).launch()

    assert both.wait() == 3
    assert "ipFamilies contains IPv6, which does not work" in both.recent_log()
    assert warning["family"] == "IPv6"
    assert f"{POD}:8080" in programmed
