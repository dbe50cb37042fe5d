"""Follow the installation guides on simulated nodes, while commands, pods and nodes fail.

The API server, the DaemonSet controller, Helm and kubectl are real. Commands that need a kubelet,
such as ``kubectl exec``, are left to the tests in e2e/.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path

import pytest
import yaml

from agent import __version__
from agent.build import build_version
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.proxy.state.limits import MAX_FAMILY_SOURCE_RANGES, MAX_SOURCE_RANGES
from tests.extended.deploy import kubeadm
from tests.extended.deploy.simulated_nodes import (
    CONFIG_MAPS,
    DAEMONSETS,
    NODES,
    PODS,
    SimulatedNodes,
    owner,
)
from tests.support import programs
from tests.support.deploy import guides
from tests.support.deploy.doc_commands import yaml_example
from tests.support.deploy.guides import SET, Section
from tests.support.history import EARLIER_COMMITS, check_out
from tests.support.node_types import LINUX, SUPPORTED, UNSUPPORTED
from tests.support.objects import Object
from tests.support.paths import DEPLOY, ROOT
from tests.support.real_api_server import RealApiServer
from tests.support.wait import DEADLINE, stays, until

pytestmark = pytest.mark.root

CANARY, OTHER = "worker-1", "worker-2"
KUBE_PROXY, ONENTH = "kube-proxy", "onenth"
ONE_PROXY = frozenset({KUBE_PROXY, ONENTH})
BOTH = "kube-proxy and onenth and stale rules"
NEEDS_KUBELET = re.compile(r"kubectl (onenth|.*\b(exec|logs)) ")
MAX_ATTEMPTS = 30
#: ``Reader.persist`` restarts a command once for each call that it makes. For the longest commands,
#: that can take over five minutes on a busy machine. Each attempt has its own deadline.
MANY_ATTEMPTS = pytest.mark.timeout(900)
SHOP_SERVICES = "/api/v1/namespaces/shop/services"
EXTERNAL_IPS, LOCALHOST = "ONENTH_ALLOWED_EXTERNAL_IPS", "ONENTH_IPTABLES_LOCALHOST_NODEPORTS"
PORT_FORWARD = ROOT / "tests/extended/deploy/port_forward.py"
KUBEADM_CONFIG = {
    "apiVersion": "kubeadm.k8s.io/v1beta4",
    "kind": "ClusterConfiguration",
    "networking": {"podSubnet": "10.244.0.0/16"},
    "proxy": {},
}


class Reader:
    """Pastes the guides' commands into a shell, in a directory that has a copy of deploy/.

    Attributes:
        edits: Regular expressions to replace in each command, as the guides tell the reader to.
    """

    def __init__(self, nodes: SimulatedNodes, directory: Path) -> None:
        self.nodes = nodes
        self.directory = directory
        self.shell = "bash"
        self.edits: dict[str, str] = {}
        self.variables = {
            "KUBECONFIG": str(nodes.api.kubeconfig("admin")),
            "HOME": str(nodes.api.directory),
            "PATH": programs.search_path(),
            "CALLS": str(directory / "calls"),
            "MIGRATION_PAUSE": "0",
        }

    def start(self, script: str) -> subprocess.Popen[str]:
        argv = [programs.require(self.shell), "-c", script]
        return self.nodes.api.namespace.popen(
            argv, cwd=self.directory, env=self.variables,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, script: str) -> tuple[int, str]:
        """Return a script's exit status and output, which pytest shows if the test fails."""
        with self.start(script) as process:
            try:
                output, _ = process.communicate(timeout=DEADLINE)
            finally:
                process.kill()
        print(f"$ {script}\n{output}")  # noqa: T201
        return process.returncode, output

    def commands(self, *sections: Section) -> Iterator[str]:
        for section in sections:
            for example in section.examples:
                command = example.command
                for pattern, replacement in self.edits.items():
                    command = re.sub(pattern, replacement, command)
                if not NEEDS_KUBELET.match(command):
                    yield section.shell_functions + command

    def follow(self, *sections: Section) -> None:
        for command in self.commands(*sections):
            assert self.run(command)[0] == 0

    def fail(self, section: Section) -> str:
        """Run a section's first command, which must fail, and return its output."""
        status, output = self.run(next(self.commands(section)))
        assert status != 0
        return output

    def persist(self, *sections: Section, allowed: AbstractSet[str] = ONE_PROXY) -> None:
        """Follow sections while every kubectl and helm call fails in turn, repeating as needed.

        After each attempt, every node must have a working proxy, and so must one that joins. Each
        command must also succeed when it is repeated once more at the end.
        """
        for command in self.commands(*sections):
            (self.directory / "calls").write_text("", "utf-8")
            for _ in range(MAX_ATTEMPTS):
                status, _output = self.run(
                    f"source {ROOT}/tests/support/flaky_commands.sh\n{command}"
                )
                self.assert_every_node_has_a_proxy(allowed)
                if status == 0:
                    break
            assert (status, self.run(command)[0]) == (0, 0)

    def assert_every_node_has_a_proxy(self, allowed: AbstractSet[str] = ONE_PROXY) -> None:
        self.nodes.add("new")
        until(
            lambda: set(self.nodes.proxies().values()) <= allowed,
            what=self.nodes.proxies,
        )
        self.nodes.delete("new")

    def expect(self, canary: str, other: str) -> None:
        """Wait until the two nodes run these proxies."""
        expected = {CANARY: canary, OTHER: other}
        until(lambda: self.nodes.proxies() == expected, what=self.nodes.proxies)

    def set_values(self, values: str) -> None:
        assert self.run(f"{SET} {values}")[0] == 0

    def agent(self, node: str) -> Object:
        """Return the agent's container on a node."""
        (pod,) = [pod for pod in self.nodes.pods(node) if owner(pod) == ONENTH]
        container: Object = pod["spec"]["containers"][0]
        return container

    def settings(self, node: str) -> dict[str, str]:
        return {item["name"]: item.get("value") for item in self.agent(node)["env"]}

    def expect_settings(self, **settings: str) -> None:
        """Wait for the rollout, and check that the agents have these variables."""
        assert self.run("kubectl -n kube-system rollout status daemonset/onenth")[0] == 0
        assert settings.items() <= self.settings(OTHER).items()

    def daemonsets(self) -> list[str]:
        return [item["metadata"]["name"] for item in self.nodes.send("GET", DAEMONSETS)["items"]]

    def kubeadm_config(self) -> object:
        data = self.nodes.send("GET", f"{CONFIG_MAPS}/kubeadm-config")["data"]
        return yaml.safe_load(data["ClusterConfiguration"])

    def expect_on_new_node(self, proxy: str, labels: dict[str, str] = LINUX) -> None:
        """Add the node "new", and wait until it runs this proxy."""
        self.nodes.add("new", labels)
        until(lambda: self.nodes.proxies()["new"] == proxy, what=self.nodes.proxies)

    def move_to_next_version(self) -> None:
        chart = self.directory / "deploy/chart/Chart.yaml"
        chart.write_text(chart.read_text("utf-8").replace(__version__, "9.0.0"), "utf-8")


def add_kube_proxy(nodes: SimulatedNodes) -> None:
    """Create or replace a DaemonSet that is scheduled like kubeadm's kube-proxy."""
    labels = {"k8s-app": KUBE_PROXY}
    pod = {
        "nodeSelector": LINUX,
        "tolerations": [{"operator": "Exists"}],
        "containers": [{"name": KUBE_PROXY, "image": KUBE_PROXY}],
        "volumes": [{"name": "config", "configMap": {"name": KUBE_PROXY}}],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    config_map = {"metadata": {"name": KUBE_PROXY}, "data": kubeadm.kube_proxy_files()}
    nodes.send("POST", CONFIG_MAPS, config_map)
    daemonset = {"metadata": {"name": KUBE_PROXY}, "spec": spec}
    nodes.send("POST", DAEMONSETS, daemonset)
    nodes.send("PUT", f"{DAEMONSETS}/{KUBE_PROXY}", daemonset)


def add_kubeadm_config(nodes: SimulatedNodes, config: Object) -> None:
    data = {"ClusterConfiguration": yaml.safe_dump(config)}
    nodes.send("POST", CONFIG_MAPS, {"metadata": {"name": "kubeadm-config"}, "data": data})


def crash(daemonset: str, nodes: SimulatedNodes) -> None:
    """Make a DaemonSet's new pods crash."""
    nodes.on_start = lambda _node, pod: "CrashLoopBackOff" if owner(pod) == daemonset else None


def reject_misspelled_image(_node: str, pod: Object) -> str | None:
    return "ImagePullBackOff" if "typo" in pod["spec"]["containers"][0]["image"] else None


@pytest.fixture(name="control_plane", scope="module")
def _control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimulatedNodes]:
    for program in ("kubectl", "helm"):
        programs.require(program)
    with contextlib.closing(Namespace.create(owned_name("guides"))) as namespace:
        namespace.run(["ip", "link", "set", "lo", "up"])
        api = RealApiServer(namespace, tmp_path_factory.mktemp("guides") / "api")
        with api, SimulatedNodes(api) as nodes:
            yield nodes


@pytest.fixture(name="nodes")
def _nodes(control_plane: SimulatedNodes) -> Iterator[SimulatedNodes]:
    """Two nodes without a proxy."""
    nodes = control_plane
    nodes.add(CANARY)
    nodes.add(OTHER)
    yield nodes
    nodes.on_start = lambda _node, _pod: None
    core, rbac = "/api/v1/namespaces/kube-system", "/apis/rbac.authorization.k8s.io/v1"
    for path in (DAEMONSETS, CONFIG_MAPS, f"{core}/secrets", f"{core}/serviceaccounts"):
        nodes.send("DELETE", path)
    for kind in ("clusterrole", "namespaces/default/role"):
        for path in (f"{rbac}/{kind}s", f"{rbac}/{kind}bindings"):
            nodes.send("DELETE", f"{path}?labelSelector=app.kubernetes.io/name=onenth")
    for name in nodes.labels():
        nodes.delete(name)
    until(lambda: not nodes.send("GET", PODS)["items"])


@pytest.fixture(name="reader")
def _reader(nodes: SimulatedNodes, tmp_path: Path) -> Reader:
    """A reader with a checkout."""
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    return Reader(nodes, tmp_path)


@pytest.fixture(name="prepared")
def _prepared(reader: Reader) -> Reader:
    """A reader who is about to migrate the canary."""
    add_kube_proxy(reader.nodes)
    reader.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY)
    return reader


@pytest.fixture(name="migrated")
def _migrated(prepared: Reader) -> Reader:
    """A reader whose nodes all run onenth, with kube-proxy still installed."""
    assert prepared.run("kubectl label nodes --all onenth.dev/proxy=onenth")[0] == 0
    prepared.expect(ONENTH, ONENTH)
    return prepared


@pytest.fixture(name="parked")
def _parked(migrated: Reader) -> Reader:
    """A reader who has made onenth the default. The second node has no label, as if it were new."""
    migrated.follow(Section.MAKE_DEFAULT)
    assert migrated.run(f"kubectl label node {OTHER} onenth.dev/proxy-")[0] == 0
    return migrated


@pytest.fixture(name="installed")
def _installed(reader: Reader) -> Reader:
    """A reader who has installed onenth on a new cluster."""
    reader.follow(Section.INSTALL_WITH_HELM)
    reader.expect(ONENTH, ONENTH)
    return reader


@pytest.fixture(name="shop")
def _shop(reader: Reader) -> Iterator[Reader]:
    """A reader with the Service shop/web, which has an external IP, and one that has none."""
    reader.nodes.send("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
    add_service(reader, "web", type="LoadBalancer", externalIPs=["198.51.100.7"])
    add_service(reader, "plain")
    yield reader
    reader.nodes.send("DELETE", SHOP_SERVICES)


# commands on other pages ------------------------------------------------------------------------


def test_the_first_command_lists_the_external_ips_in_use(shop: Reader) -> None:
    command = Section.INSTALL_ALONGSIDE.examples[0].command

    assert shop.run(command) == (0, "shop/web 198.51.100.7\n")


def test_the_monitoring_guide_extracts_the_alerts_for_plain_prometheus(reader: Reader) -> None:
    reader.follow(Section.EXTRACT_ALERTS)

    extracted = yaml.safe_load((reader.directory / "onenth-rules.yaml").read_bytes())
    shipped = yaml.safe_load((DEPLOY / "chart/files/prometheusrule.yaml").read_bytes())
    assert extracted == shipped["spec"]


def test_the_security_page_allows_several_external_ips(installed: Reader) -> None:
    installed.follow(Section.ALLOW_EXTERNAL_IPS)

    installed.expect_settings(ONENTH_ALLOWED_EXTERNAL_IPS="198.51.100.7,203.0.113.0/24")


# what is in use ---------------------------------------------------------------------------------


def add_service(
    reader: Reader, name: str, *, metadata: Object | None = None, ingress: Sequence[Object] = (),
    **spec: object,
) -> None:  # fmt: skip
    """Add a Service to the namespace "shop". It's a load balancer if it has ``ingress``."""
    spec = {"ports": [{"port": 80}], "type": "LoadBalancer" if ingress else "ClusterIP"} | spec
    service = {"metadata": {"name": name, **(metadata or {})}, "spec": spec}
    reader.nodes.send("POST", SHOP_SERVICES, service)
    status = {"status": {"loadBalancer": {"ingress": ingress}}}
    reader.nodes.send("PATCH", f"{SHOP_SERVICES}/{name}/status", status)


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
def _closing(shop: Reader) -> Reader:
    """A reader with a node port and an external IP, who has just installed the chart."""
    add_kube_proxy(shop.nodes)
    shop.follow(Section.INSTALL)
    shop.expect(KUBE_PROXY, KUBE_PROXY)
    return shop


def test_a_cluster_that_uses_neither_closes_external_ips_and_localhost(migrated: Reader) -> None:
    migrated.persist(Section.CLOSE_DEFAULTS)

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


# kube-proxy's own probe and affinity ------------------------------------------------------------


def kube_proxy_pod(reader: Reader) -> Object:
    pod: Object = reader.nodes.send("GET", f"{DAEMONSETS}/{KUBE_PROXY}")["spec"]["template"]["spec"]
    return pod


def customize_kube_proxy(reader: Reader, container: Object, affinity: Object | None) -> None:
    add_kube_proxy(reader.nodes)
    containers = [{"name": KUBE_PROXY, "image": KUBE_PROXY, **container}]
    patch = {"spec": {"template": {"spec": {"containers": containers, "affinity": affinity}}}}
    reader.nodes.send("PATCH", f"{DAEMONSETS}/{KUBE_PROXY}", patch)


def call(reader: Reader, functions: str) -> None:
    assert reader.run(f"source deploy/migration.sh && {functions}")[0] == 0


POOL = {"key": "pool", "operator": "In", "values": ["blue"]}
OWN_TERMS = [
    {"matchExpressions": [POOL]},
    {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [CANARY]}]},
    {},
]
REQUIRED = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": OWN_TERMS}}
PREFERRED = {
    "preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "preference": {"matchExpressions": [POOL]}}
    ]
}
POD_AFFINITY = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]}


@pytest.mark.parametrize(
    ("shell", "probe", "affinity"),
    [
        ("bash", None, None),
        ("bash", {"httpGet": {"port": "health"}}, {"nodeAffinity": REQUIRED}),
        (
            "zsh",
            {"exec": {"command": ["sh", "-c", "'a'\n"]}},
            {"nodeAffinity": REQUIRED | PREFERRED},
        ),
        ("bash", {"grpc": {"port": 1}}, {"nodeAffinity": PREFERRED}),
        ("zsh", {"tcpSocket": {"port": 1}}, {"podAntiAffinity": POD_AFFINITY}),
    ],
    ids=["none", "httpGet", "exec", "grpc", "tcpSocket"],
)
def test_patching_twice_keeps_kube_proxys_probe_and_unpatching_restores_its_pod(
    reader: Reader, shell: str, probe: Object | None, affinity: Object | None
) -> None:
    reader.shell = shell
    ports = [{"name": "health", "containerPort": 10256}, {"containerPort": 1, "hostPort": 1}]
    container = {"readinessProbe": probe, "ports": ports} if probe else {}
    customize_kube_proxy(reader, container, affinity)
    original = kube_proxy_pod(reader)
    reader.follow(Section.INSTALL)

    call(reader, "patch_kube_proxy")
    patched = kube_proxy_pod(reader)
    call(reader, "patch_kube_proxy")

    assert kube_proxy_pod(reader) == patched
    (before,), (after,) = original["containers"], patched["containers"]
    assert after["readinessProbe"] == before.get("readinessProbe", after["readinessProbe"])
    assert 10256 in [port.get("hostPort") for port in after["ports"]]
    call(reader, "unpatch_kube_proxy && unpatch_kube_proxy")
    assert kube_proxy_pod(reader) == original


def test_each_term_of_kube_proxys_affinity_applies_except_on_onenths_nodes(reader: Reader) -> None:
    customize_kube_proxy(reader, {}, {"nodeAffinity": REQUIRED})
    reader.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY)
    reader.expect(KUBE_PROXY, "nothing")
    reader.expect_on_new_node(KUBE_PROXY, LINUX | {"pool": "blue"})

    call(reader, f"migrate {CANARY} new")

    assert reader.nodes.proxies() == {CANARY: ONENTH, OTHER: "nothing", "new": ONENTH}


def test_a_kube_proxy_that_the_first_release_patched_can_be_unpatched(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.follow(Section.INSTALL)
    current = reader.directory
    reader.directory = check_out("d592bfe1", current)
    call(reader, "patch_kube_proxy && unpatch_kube_proxy")
    expected = kube_proxy_pod(reader)
    call(reader, "patch_kube_proxy")
    reader.directory = current

    call(reader, "unpatch_kube_proxy")

    assert kube_proxy_pod(reader) == expected


# failing commands -------------------------------------------------------------------------------


@MANY_ATTEMPTS
def test_each_command_of_a_migration_can_fail_and_be_repeated(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    add_kubeadm_config(reader.nodes, KUBEADM_CONFIG)

    reader.persist(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.MIGRATE_CANARY)

    reader.expect(ONENTH, KUBE_PROXY)
    assert reader.kubeadm_config() == KUBEADM_CONFIG | {"proxy": {"disabled": True}}


@MANY_ATTEMPTS
def test_each_command_that_makes_onenth_the_default_can_fail_and_be_repeated(
    migrated: Reader,
) -> None:
    migrated.persist(Section.MAKE_DEFAULT)

    migrated.expect_on_new_node(ONENTH)


@MANY_ATTEMPTS
def test_each_command_that_makes_kube_proxy_the_default_can_fail_and_be_repeated(
    parked: Reader,
) -> None:
    parked.persist(Section.UNDO_DEFAULT)

    parked.expect(ONENTH, ONENTH)
    parked.expect_on_new_node(KUBE_PROXY)


@MANY_ATTEMPTS
def test_each_command_of_a_rollback_can_fail_and_be_repeated(migrated: Reader) -> None:
    add_kubeadm_config(migrated.nodes, KUBEADM_CONFIG | {"proxy": {"disabled": True}})

    migrated.persist(Section.UNINSTALL)

    migrated.expect(KUBE_PROXY, KUBE_PROXY)
    assert migrated.daemonsets() == [KUBE_PROXY]
    assert migrated.nodes.labels() == {CANARY: None, OTHER: None}
    assert migrated.kubeadm_config() == KUBEADM_CONFIG


def test_each_command_that_adds_kube_proxy_to_a_cluster_can_fail_and_be_repeated(
    installed: Reader,
) -> None:
    installed.persist(Section.ENABLE_MIGRATION)
    add_kube_proxy(installed.nodes)
    until(lambda: all(KUBE_PROXY in proxy for proxy in installed.nodes.proxies().values()))

    # Nothing keeps the two proxies apart until kube-proxy has been patched.
    installed.persist(Section.PATCH_AGAIN, allowed={ONENTH, BOTH})

    installed.expect(ONENTH, ONENTH)
    installed.follow(Section.ROLL_BACK_ALL)
    installed.expect(KUBE_PROXY, KUBE_PROXY)


def test_each_command_of_a_mode_switch_can_fail_and_be_repeated(installed: Reader) -> None:
    installed.persist(Section.TRY_ONE_NODE)
    assert "ONENTH_PROXY_MODE" not in installed.settings(OTHER)

    installed.persist(Section.CONTINUE_ROLLOUT)
    assert installed.settings(OTHER)["ONENTH_PROXY_MODE"] == "nftables"


@pytest.mark.parametrize("source", ["checkout", "release"])
def test_changes_and_upgrades_keep_the_image_and_earlier_settings(
    reader: Reader, source: str, tmp_path: Path
) -> None:
    image = "registry.example/onenth"
    if source == "release":
        image = guides.RELEASED_IMAGE
        guides.build_release(tmp_path / "dist")
        reader.directory = guides.unpack_release(tmp_path / "dist", tmp_path)
        reader.variables["CALLS"] = str(reader.directory / "calls")
        reader.edits[r".*registry\.example.*\n"] = ""
    reader.follow(Section.INSTALL_WITH_HELM)

    reader.persist(Section.CHANGE_SETTING)
    reader.follow(Section.INSTALL_WITH_HELM)
    reader.move_to_next_version()
    reader.persist(Section.UPGRADE)

    assert reader.agent(OTHER)["image"] == f"{image}:9.0.0"
    assert reader.settings(OTHER)["ONENTH_FAILOVER"] == "retry"
    assert reader.settings(OTHER)["ONENTH_API_SERVER"] == "https://192.0.2.10:6443"


def test_an_upgrade_from_a_checkout_gives_the_agents_the_image_that_was_pushed(
    installed: Reader, tmp_path: Path
) -> None:
    docker = tmp_path / "bin/docker"
    docker.parent.mkdir()
    docker.write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/docker.log\n', "utf-8")
    docker.chmod(0o755)
    installed.variables["PATH"] = f"{docker.parent}:{installed.variables['PATH']}"
    installed.edits[r"\bmake "] = f"make --no-print-directory -C {ROOT} "

    installed.follow(Section.UPGRADE_CHECKOUT)

    image = installed.agent(OTHER)["image"]
    assert image == f"registry.example/onenth:{build_version().replace('+', '-')}"
    assert (tmp_path / "docker.log").read_text("utf-8").endswith(f"push {image}\n")


def test_an_upgrade_to_a_release_drops_the_tag_of_a_checkout(installed: Reader) -> None:
    installed.set_values("image.tag=earlier")

    installed.follow(Section.UPGRADE)

    assert installed.agent(OTHER)["image"] == f"registry.example/onenth:{__version__}"


@pytest.mark.parametrize("commit", EARLIER_COMMITS)
def test_an_upgrade_can_finish_an_earlier_commits_migration(reader: Reader, commit: str) -> None:
    add_kube_proxy(reader.nodes)
    add_kubeadm_config(reader.nodes, KUBEADM_CONFIG)
    current = reader.directory
    reader.directory = check_out(commit, current)
    reader.edits["--reset-then-reuse-values"] = r"\g<0> -f deploy/chart/values.yaml"
    reader.follow(Section.INSTALL)
    patch = "patch daemonset kube-proxy --patch-file deploy/kube-proxy-patch.yaml"
    assert reader.run(f"kubectl -n kube-system {patch}")[0] == 0
    assert reader.run("kubectl label nodes --all onenth.dev/proxy=onenth")[0] == 0
    reader.expect(ONENTH, ONENTH)

    reader.directory, reader.edits = current, {}
    reader.follow(Section.UPGRADE, Section.PATCH_KUBE_PROXY)
    assert reader.agent(OTHER)["image"] == f"registry.example/onenth:{__version__}"
    assert reader.kubeadm_config() == KUBEADM_CONFIG | {"proxy": {"disabled": True}}

    reader.follow(Section.MAKE_DEFAULT)
    reader.expect_on_new_node(ONENTH)


@pytest.mark.parametrize("section", [Section.MIGRATE_ALL, Section.ROLL_BACK_ALL])
def test_load_balancers_get_time_between_two_nodes_that_switch(
    request: pytest.FixtureRequest, section: Section
) -> None:
    is_migrating = section is Section.MIGRATE_ALL
    reader: Reader = request.getfixturevalue("prepared" if is_migrating else "migrated")
    del reader.variables["MIGRATION_PAUSE"]
    sleep = 'sleep() { (($1 == 1)) || echo "slept $1"; command sleep 0.2; }'
    command = f"{sleep}\n{next(reader.commands(section))}"

    def steps() -> list[str]:
        return re.findall(r"\S+: done|slept \d+", reader.run(command)[1])

    assert steps() == [f"{CANARY}: done", "slept 30", f"{OTHER}: done"]
    assert steps() == [f"{CANARY}: done", f"{OTHER}: done"]


def test_a_cluster_without_kube_proxy_can_roll_back_with_custom_tolerations(
    installed: Reader,
) -> None:
    installed.set_values("tolerations[0].key=pool,tolerations[0].operator=Exists")

    installed.follow(Section.ENABLE_MIGRATION)
    add_kube_proxy(installed.nodes)
    installed.follow(Section.PATCH_AGAIN, Section.CHANGE_SETTING, Section.ROLL_BACK_ALL)
    installed.follow(Section.UNDO_DEFAULT, Section.UNINSTALL)

    installed.expect(KUBE_PROXY, KUBE_PROXY)


# steps in the wrong order -----------------------------------------------------------------------


def test_later_steps_refuse_to_run_if_kube_proxy_is_not_patched(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.follow(Section.INSTALL)

    for section in (Section.MIGRATE_CANARY, Section.MAKE_DEFAULT):
        assert "Run patch_kube_proxy first" in reader.fail(section)

    assert reader.nodes.labels() == {CANARY: None, OTHER: None}
    reader.expect(KUBE_PROXY, KUBE_PROXY)


def test_kube_proxy_stays_on_labeled_nodes_until_the_chart_is_installed(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)

    assert "with migration.enabled=true" in reader.fail(Section.PATCH_KUBE_PROXY)

    reader.expect_on_new_node(KUBE_PROXY, LINUX | {"onenth.dev/proxy": ONENTH})


def test_patching_kube_proxy_requires_migration_mode(installed: Reader) -> None:
    """The patched pods would wait forever for the agents' host port."""
    add_kube_proxy(installed.nodes)

    assert "with migration.enabled=true" in installed.fail(Section.PATCH_AGAIN)


def test_kube_proxy_is_not_parked_while_only_observe_mode_is_installed(prepared: Reader) -> None:
    prepared.set_values("migration.enabled=false,migration.defaultProxy=onenth,observe=true")

    prepared.fail(Section.MAKE_DEFAULT)
    prepared.fail(Section.PATCH_KUBE_PROXY)

    assert "'onenth.dev/proxy': 'kube-proxy'" not in str(prepared.nodes.send("GET", DAEMONSETS))


def test_observe_mode_refuses_to_replace_running_agents(installed: Reader) -> None:
    assert "would replace the running agents" in installed.run(f"{SET} observe=true")[1]


def test_agents_refuse_to_replace_observe_mode(reader: Reader) -> None:
    """The release's history would keep a revision that has no agents."""
    add_kube_proxy(reader.nodes)
    install = "helm install onenth deploy/chart -n kube-system --set image.repository=onenth"
    assert reader.run(f"{install},observe=true")[0] == 0

    output = reader.run(f"{SET} observe=false,migration.enabled=true")[1]

    assert "uninstall the release first" in output


def test_a_rollback_refuses_to_start_without_kube_proxy(installed: Reader) -> None:
    installed.follow(Section.ENABLE_MIGRATION)

    installed.fail(Section.ROLL_BACK_ALL)

    assert "needs the DaemonSet" in installed.run(f"{SET} migration.defaultProxy=kube-proxy")[1]
    installed.assert_every_node_has_a_proxy()


def test_the_chart_refuses_to_take_the_agent_from_an_unlabeled_node(installed: Reader) -> None:
    add_kube_proxy(installed.nodes)

    assert "would lose its agent" in installed.run(f"{SET} migration.enabled=true")[1]


def test_the_chart_refuses_to_end_a_migration_while_kube_proxy_is_the_default(
    migrated: Reader,
) -> None:
    assert "would compete with kube-proxy" in migrated.run(f"{SET} migration.enabled=false")[1]


def test_the_cleanup_refuses_to_run_during_a_migration(prepared: Reader) -> None:
    assert "kube-proxy is still installed" in prepared.fail(Section.CLEAN_UP_WITH_HELM)


def test_a_misspelled_node_name_changes_nothing(prepared: Reader) -> None:
    prepared.edits[CANARY] = f"{CANARY} typo"

    prepared.fail(Section.MIGRATE_CANARY)

    assert prepared.nodes.labels() == {CANARY: None, OTHER: None}


# onenth as the default --------------------------------------------------------------------------


def test_no_helm_revision_takes_the_proxy_from_an_unlabeled_node(prepared: Reader) -> None:
    prepared.run(f"{SET} failover=retry --wait --timeout=1ns")  # leaves a failed revision
    prepared.follow(Section.MAKE_DEFAULT)
    prepared.expect_on_new_node(ONENTH)

    for revision in (1, 2, 3):
        prepared.run(f"helm rollback onenth {revision} -n kube-system")
        assert stays(lambda: prepared.nodes.proxies()["new"] == ONENTH, 1)


def test_patching_kube_proxy_keeps_the_revisions_that_serve_unlabeled_nodes(parked: Reader) -> None:
    parked.shell = "zsh"
    parked.set_values("failover=retry")
    parked.set_values("failover=full")

    parked.follow(Section.PATCH_KUBE_PROXY)

    history = yaml.safe_load(parked.run("helm history onenth -n kube-system -o yaml")[1])
    assert [entry["revision"] for entry in history] == [2, 3, 4]


def test_the_chart_refuses_new_tolerations_while_kube_proxy_is_parked(parked: Reader) -> None:
    values = "tolerations[0].key=pool,tolerations[0].operator=Exists"

    assert "can't be the default proxy" in parked.run(f"{SET} {values}")[1]


def test_repeating_the_first_step_keeps_the_default(parked: Reader) -> None:
    parked.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY)

    parked.expect_on_new_node(ONENTH)


def test_making_kube_proxy_the_default_twice_leaves_newer_nodes_on_it(parked: Reader) -> None:
    parked.follow(Section.UNDO_DEFAULT)
    parked.expect_on_new_node(KUBE_PROXY)

    parked.follow(Section.UNDO_DEFAULT)

    assert parked.nodes.labels()["new"] is None


def test_the_chart_keeps_the_default_while_kube_proxy_is_parked(parked: Reader) -> None:
    assert "kube-proxy is parked" in parked.run(f"{SET} migration.defaultProxy=kube-proxy")[1]


def test_unlabeled_nodes_roll_back_but_the_default_prevents_uninstalling(parked: Reader) -> None:
    assert "Make kube-proxy the default" in parked.fail(Section.UNINSTALL)

    parked.expect(KUBE_PROXY, KUBE_PROXY)
    parked.expect_on_new_node(ONENTH)


def test_finishing_a_manual_uninstall_unparks_kube_proxy(parked: Reader) -> None:
    """Otherwise, removing the labels would take kube-proxy from every node."""
    parked.follow(Section.ROLL_BACK_ALL)
    assert parked.run("helm uninstall onenth -n kube-system")[0] == 0

    parked.follow(Section.UNINSTALL)

    parked.expect_on_new_node(KUBE_PROXY)


def test_an_unlabeled_node_whose_kube_proxy_crashes_gets_onenth_back(parked: Reader) -> None:
    crash(KUBE_PROXY, parked.nodes)
    parked.edits[CANARY] = OTHER

    parked.fail(Section.ROLL_BACK_CANARY)

    assert parked.nodes.proxies() == {CANARY: ONENTH, OTHER: ONENTH}


def test_the_chart_works_without_kube_proxy_once_onenth_is_the_default(parked: Reader) -> None:
    """Some distributions can only remove kube-proxy, not leave it parked."""
    parked.nodes.send("DELETE", f"{DAEMONSETS}/{KUBE_PROXY}")

    for values in ("failover=retry", "migration.enabled=false"):
        parked.set_values(values)
        parked.assert_every_node_has_a_proxy()


# failing pods -----------------------------------------------------------------------------------


def test_a_misspelled_image_never_stops_kube_proxy(prepared: Reader) -> None:
    prepared.nodes.on_start = reject_misspelled_image
    prepared.set_values("image.repository=typo")
    (before,) = prepared.nodes.pods(CANARY)

    assert "onenth-rollback ImagePullBackOff" in prepared.fail(Section.MIGRATE_ALL)

    assert before in prepared.nodes.pods(CANARY)
    assert prepared.nodes.labels() == {CANARY: None, OTHER: None}
    prepared.follow(Section.INSTALL, Section.MIGRATE_CANARY)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_a_node_whose_agent_crashes_gets_kube_proxy_back(prepared: Reader, shell: str) -> None:
    prepared.shell = shell
    crash(ONENTH, prepared.nodes)

    prepared.fail(Section.MIGRATE_ALL)

    assert prepared.nodes.proxies() == {CANARY: KUBE_PROXY, OTHER: KUBE_PROXY}
    assert prepared.nodes.labels()[OTHER] is None


def test_a_node_that_the_agent_does_not_select_gets_kube_proxy_back(prepared: Reader) -> None:
    prepared.set_values("nodeSelector.pool=blue")
    prepared.variables["MIGRATION_CONTROL_PLANE_TIMEOUT"] = "4"

    assert "no onenth pod was scheduled" in prepared.fail(Section.MIGRATE_CANARY)

    prepared.expect(KUBE_PROXY, KUBE_PROXY)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_an_interrupted_migration_gives_the_node_back(prepared: Reader, shell: str) -> None:
    prepared.shell = shell
    prepared.nodes.send("DELETE", f"{CONFIG_MAPS}/onenth-kube-proxy")  # so the agent never starts

    with prepared.start(next(prepared.commands(Section.MIGRATE_CANARY))) as process:
        until(lambda: prepared.nodes.proxies()[CANARY] == "nothing")
        os.killpg(process.pid, signal.SIGINT)
        process.communicate(timeout=DEADLINE)

    prepared.expect(KUBE_PROXY, KUBE_PROXY)


def test_an_interrupted_migration_leaves_migrated_nodes_alone(migrated: Reader) -> None:
    interrupt = 'kubectl() { [[ $* == *"get pods"* ]] && kill -INT 0; command kubectl "$@"; }'

    status, _output = migrated.run(f"{interrupt}\n{next(migrated.commands(Section.MIGRATE_ALL))}")

    assert status != 0
    assert migrated.nodes.labels() == {CANARY: ONENTH, OTHER: ONENTH}


def test_a_node_whose_kube_proxy_crashes_gets_onenth_back(migrated: Reader) -> None:
    crash(KUBE_PROXY, migrated.nodes)

    migrated.fail(Section.UNINSTALL)

    assert migrated.nodes.proxies() == {CANARY: ONENTH, OTHER: ONENTH}


def test_repeating_an_interrupted_rollback_gets_onenth_back(migrated: Reader) -> None:
    crash(KUBE_PROXY, migrated.nodes)
    migrated.run(f"kubectl label node {CANARY} onenth.dev/proxy=kube-proxy --overwrite")
    migrated.expect("stale rules", ONENTH)

    migrated.fail(Section.ROLL_BACK_CANARY)

    assert migrated.nodes.proxies() == {CANARY: ONENTH, OTHER: ONENTH}


def test_a_failed_cleanup_leaves_kube_proxy_time_to_start(migrated: Reader) -> None:
    """Giving the node back wouldn't help, because the agent has the same image as the cleanup."""
    nodes = migrated.nodes
    crash("onenth-rollback", nodes)
    nodes.send("DELETE", f"{CONFIG_MAPS}/kube-proxy")  # so that kube-proxy has to wait

    with migrated.start(next(migrated.commands(Section.ROLL_BACK_CANARY))) as process:
        until(lambda: "CrashLoopBackOff" in str(nodes.pods(CANARY)))
        assert stays(lambda: nodes.labels()[CANARY] == KUBE_PROXY, 3)
        nodes.send("POST", CONFIG_MAPS, {"metadata": {"name": KUBE_PROXY}})
        process.communicate(timeout=DEADLINE)

    assert nodes.proxies()[CANARY] == "kube-proxy and stale rules"


def test_a_rollback_waits_until_a_broken_image_has_been_undone(migrated: Reader) -> None:
    """The cleanup couldn't start, so the spared node would be left with stale rules."""
    migrated.nodes.on_start = reject_misspelled_image
    migrated.set_values("image.repository=typo")
    until(lambda: "ImagePullBackOff" in str(migrated.nodes.send("GET", PODS)))

    assert "Undo the upgrade first" in migrated.fail(Section.ROLL_BACK_ALL)

    migrated.edits["REVISION"] = "1"
    migrated.follow(Section.UNDO, Section.ROLL_BACK_ALL)
    migrated.expect(KUBE_PROXY, KUBE_PROXY)


def test_a_bad_setting_reaches_only_one_node_and_can_be_undone(installed: Reader) -> None:
    installed.nodes.on_start = lambda _node, pod: "Error" if "often" in str(pod) else None
    installed.set_values("settings.ONENTH_IPTABLES_SYNC_PERIOD=often")

    def spared() -> list[str]:
        return [node for node, proxy in installed.nodes.proxies().items() if proxy == ONENTH]

    until(lambda: len(spared()) == 1)
    assert stays(spared, 1)
    assert "envFrom" not in installed.agent(*spared())
    assert "ONENTH_IPTABLES_SYNC_PERIOD" not in installed.settings(*spared())

    installed.edits["REVISION"] = "1"
    installed.follow(Section.UNDO, Section.UNDO)
    installed.expect(ONENTH, ONENTH)


# failing nodes ----------------------------------------------------------------------------------


def test_a_migration_stops_at_a_node_that_the_agent_takes_down(prepared: Reader) -> None:
    nodes = prepared.nodes
    nodes.on_start = lambda node, pod: nodes.take_down(node) if owner(pod) == ONENTH else None

    prepared.fail(Section.MIGRATE_ALL)

    assert nodes.down == {CANARY}
    nodes.bring_up(CANARY)
    prepared.expect(KUBE_PROXY, KUBE_PROXY)


def test_a_migration_stops_if_an_earlier_node_has_gone_down(prepared: Reader) -> None:
    """Kubernetes notices a dead node only after the command has moved on to the next one."""
    nodes = prepared.nodes
    nodes.on_start = lambda node, pod: (
        nodes.take_down(CANARY) if (node, owner(pod)) == (OTHER, "onenth-rollback") else None
    )

    assert "unready agents" in prepared.fail(Section.MIGRATE_ALL)

    assert nodes.labels() == {CANARY: ONENTH, OTHER: None}


def test_rolling_back_a_dead_canary_lets_the_migration_continue(prepared: Reader) -> None:
    prepared.follow(Section.MIGRATE_CANARY)
    prepared.nodes.take_down(CANARY)
    assert "unready agents" in prepared.fail(Section.MIGRATE_ALL)

    prepared.fail(Section.ROLL_BACK_CANARY)  # only labels the node, because it is down
    prepared.fail(Section.MIGRATE_ALL)

    assert prepared.nodes.proxies() == {OTHER: ONENTH}


def test_a_node_that_is_down_delays_only_the_parking_of_kube_proxy(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.expect(KUBE_PROXY, KUBE_PROXY)
    reader.nodes.take_down(CANARY)
    reader.edits["kubectl .* rollout status .*"] = "true"  # this would wait for the node
    reader.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.PASS_DOWN_NODE)
    until(lambda: "hostPort" in str(reader.nodes.pods(OTHER)))

    assert f"are down: {CANARY}." in reader.fail(Section.MAKE_DEFAULT)

    reader.nodes.bring_up(CANARY)
    reader.expect(KUBE_PROXY, ONENTH)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_a_node_that_is_down_rolls_back_when_it_returns(migrated: Reader, shell: str) -> None:
    migrated.shell = shell
    migrated.nodes.take_down(CANARY)

    assert f"are down: {CANARY}." in migrated.fail(Section.UNINSTALL)

    migrated.nodes.bring_up(CANARY)
    migrated.expect(KUBE_PROXY, KUBE_PROXY)


# other clusters, and uninstalling ---------------------------------------------------------------


def test_unsupported_nodes_are_not_labeled(parked: Reader) -> None:
    parked.shell = "zsh"
    for name, labels in (SUPPORTED | UNSUPPORTED).items():
        parked.nodes.add(name, labels)

    parked.follow(Section.MAKE_DEFAULT)

    labeled = {name for name, label in parked.nodes.labels().items() if label}
    assert labeled == {CANARY, OTHER, *SUPPORTED}


def test_an_older_kubeadm_configuration_is_left_alone(prepared: Reader) -> None:
    config = {"apiVersion": "kubeadm.k8s.io/v1beta3", "kind": "ClusterConfiguration"}
    add_kubeadm_config(prepared.nodes, config)

    prepared.follow(Section.PATCH_KUBE_PROXY)

    assert prepared.kubeadm_config() == config


@pytest.mark.parametrize("state", ["migrated", "parked"])
def test_a_reverted_kube_proxy_can_be_patched_again(
    request: pytest.FixtureRequest, state: str
) -> None:
    reader: Reader = request.getfixturevalue(state)
    add_kube_proxy(reader.nodes)
    reader.expect(BOTH, BOTH)

    reader.follow(Section.PATCH_AGAIN)

    reader.expect(ONENTH, ONENTH)


def test_a_node_that_registers_with_the_label_after_an_uninstall_gets_kube_proxy(
    prepared: Reader,
) -> None:
    prepared.shell = "zsh"

    prepared.follow(Section.UNINSTALL)

    prepared.expect_on_new_node(KUBE_PROXY, LINUX | {"onenth.dev/proxy": ONENTH})


def test_uninstalling_the_chart_leaves_no_rules(installed: Reader) -> None:
    installed.follow(Section.CLEAN_UP_WITH_HELM)

    assert (installed.nodes.with_rules, installed.daemonsets()) == (set(), [])


def test_the_overlay_installs_the_agent_and_uninstalls_without_leaving_rules(
    reader: Reader,
) -> None:
    overlay = reader.directory / "my-cluster/kustomization.yaml"
    overlay.parent.mkdir()
    overlay.write_text(yaml_example(guides.NEW_CLUSTER, "resources:"), "utf-8")

    reader.follow(Section.INSTALL_WITH_KUSTOMIZE)
    reader.expect(ONENTH, ONENTH)
    assert reader.agent(OTHER)["image"] == f"registry.example/onenth:{__version__}"
    assert reader.settings(OTHER)["ONENTH_CLUSTER_CIDR"] == "10.244.0.0/16"

    reader.follow(Section.CLEAN_UP_WITH_KUSTOMIZE, Section.CLEAN_UP_WITH_KUSTOMIZE)
    assert (reader.nodes.with_rules, reader.daemonsets()) == (set(), [])
