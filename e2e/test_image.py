"""Test the container image's contents and behavior in plain Docker, without a cluster."""

import json
import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent import __version__
from agent.build import build_version, commit
from agent.cli.main import COMMANDS
from agent.diagnostics.plugin_format import format_digest
from agent.failover.table.reader import read_template
from e2e.framework.docker import IMAGE, PYTHON_BASE, Docker, wait_healthy
from e2e.framework.shell import run, wait_equal, wait_for
from tests.support.deploy import helm
from tests.support.fakes.certificates import write_accepted, write_rejected
from tests.support.paths import ROOT

_MEGABYTE = 1_000_000
_MANIFEST = """
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec:
  clusterIP: 10.96.0.1
  clusterIPs: [10.96.0.1]
  ports: [{port: 80, protocol: TCP}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web-1, namespace: default, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
ports: [{name: "", port: 8080, protocol: TCP}]
endpoints: [{addresses: [10.244.0.5], conditions: {ready: true}}]
"""
_LEGACY_CERTIFICATES = (
    "no key identifiers", "authority without key usage", "only an intermediate is trusted",
)  # fmt: skip
#: Loads the code of every module on Python's path without running it, and prints those that have to
#: be compiled for that. An empty entry in the path is the working directory.
_FIND_UNCOMPILED = """
import importlib.machinery, pathlib, sys

class Loader(importlib.machinery.SourceFileLoader):
    def source_to_code(self, data, path):
        print(path)

for directory in filter(None, sys.path):
    for file in pathlib.Path(directory).rglob("*.py"):
        Loader(file.stem, str(file)).get_code(file.stem)
"""
#: The privileges of the agent's container in deploy/.
_PRIVILEGES = (
    "--read-only", "--cap-drop", "ALL", "--cap-add", "NET_ADMIN", "--cap-add", "NET_RAW",
    "--security-opt", "no-new-privileges",
)  # fmt: skip


@pytest.fixture(name="container")
def _container(docker: Docker) -> Iterator[str]:
    """A unique container name. Any container with this name is removed after the test."""
    name = f"onenth-e2e-image-{uuid.uuid4().hex[:8]}"
    yield name
    run("docker", "rm", "--force", name, env=docker.env, check=False)


@pytest.fixture(name="directory")
def _directory(tmp_path: Path) -> Path:
    """A world-readable directory with manifests for one Service and its EndpointSlice."""
    (tmp_path / "web.yaml").write_text(_MANIFEST, "utf-8")
    tmp_path.chmod(0o755)
    return tmp_path


@pytest.fixture(name="chains")
def _chains(tmp_path: Path) -> Path:
    """A directory of API server certificate chains.

    Those that Go's TLS verifier accepts are in ``accepted/``, and the rest in ``rejected/``.
    """
    write_accepted(tmp_path / "accepted")
    write_rejected(tmp_path / "rejected")
    tmp_path.chmod(0o755)
    return tmp_path


def run_in_image(docker: Docker, *argv: str) -> str:
    """Run a program in the image and return its standard output."""
    return docker("run", "--rm", "--network", "none", "--entrypoint", argv[0], IMAGE, *argv[1:])


def test_image_is_smaller_than_300_mb(docker: Docker) -> None:
    assert docker.inspect(IMAGE)["Size"] < 300 * _MEGABYTE


def test_image_labels_have_version_revision_license_and_base(docker: Docker) -> None:
    labels = docker.inspect(IMAGE)["Config"]["Labels"]
    prefix = "org.opencontainers.image."
    assert labels[prefix + "title"] == "onenth"
    assert labels[prefix + "version"] == __version__
    assert labels[prefix + "licenses"] == "Apache-2.0"
    assert labels[prefix + "base.name"] == PYTHON_BASE
    assert labels[prefix + "revision"] == commit()


def test_image_knows_its_commit(docker: Docker) -> None:
    assert run_in_image(docker, "onenth", "--version").split()[-1] == build_version()


def test_image_has_the_format_of_the_checkouts_plugin(docker: Docker) -> None:
    assert json.loads(run_in_image(docker, "onenth", "identify"))["format"] == format_digest()


def test_image_leaves_out_the_plugins_extra(docker: Docker) -> None:
    code = "import importlib.util; print(importlib.util.find_spec('rich'))"

    assert run_in_image(docker, "python", "-c", code).strip() == "None"


def test_image_has_a_python_with_lazy_imports(docker: Docker) -> None:
    code = "from agent import imports; imports.defer(); print(imports.are_deferred())"

    assert run_in_image(docker, "python", "-c", code).strip() == "True"


def test_image_leaves_out_the_generated_api_classes(docker: Docker) -> None:
    assert run_in_image(docker, "find", "/opt/onenth", "-name", "v1_pod.*").split() == []


def test_image_includes_the_failover_rules(docker: Docker) -> None:
    code = "from agent.failover.table.reader import read_template; print(read_template())"

    assert run_in_image(docker, "python", "-c", code).strip() == read_template().strip()


def test_no_command_has_to_compile_a_module(docker: Docker) -> None:
    """The root filesystem is read-only, so a module without bytecode is compiled at every start.

    Checking all modules also covers those that a command imports only in rare cases.
    """
    assert run_in_image(docker, "python", "-c", _FIND_UNCOMPILED).split() == []


@pytest.mark.parametrize("command", COMMANDS)
def test_commands_keep_their_help_without_docstrings(docker: Docker, command: str) -> None:
    assert COMMANDS[command] in run_in_image(docker, "onenth", command, "--help")


def test_image_has_no_build_or_install_tools(docker: Docker) -> None:
    script = (
        "for name in gcc cc make pip pip3 curl wget git; do command -v $name; done;"
        " ls /var/lib/apt/lists; find / -xdev -name 'pip' -o -xdev -name 'setuptools'; true"
    )
    assert run_in_image(docker, "sh", "-c", script).split() == []


def test_image_keeps_the_copyright_notice_of_every_debian_package(docker: Docker) -> None:
    """A locally built substitute for the base image has no notices for its own packages.

    Some packages link to another one's notice, so the resolved paths are compared.
    """
    script = (
        "for name in $(dpkg-query --show --showformat '${Package} '); do"
        " notice=/usr/share/doc/$name/copyright; [ -s $notice ] || readlink -m $notice; done"
    )
    missing_in_base = docker("run", "--rm", "--network", "none", PYTHON_BASE, "sh", "-c", script)
    assert set(run_in_image(docker, "sh", "-c", script).split()) <= set(missing_in_base.split())


def test_image_has_both_iptables_backends_at_1_8_11_or_newer(docker: Docker) -> None:
    versions = json.loads(run_in_image(docker, "onenth", "version", "-o", "json"))
    for backend in ("iptables-nft", "iptables-legacy"):
        assert tuple(map(int, versions[backend].split("."))) >= (1, 8, 11)


def test_render_runs_without_root(docker: Docker, directory: Path) -> None:
    """Rendering works as a non-root user without capabilities or a network."""
    output = docker(
        "run", "--rm", "--network", "none", "--user", "65532:65532", "--cap-drop", "ALL",
        "--read-only", "--volume", f"{directory}:/manifests:ro", IMAGE, "render", "--manifests",
        "/manifests", "--node-name", "node-1", "--family", "IPv4",
    )  # fmt: skip
    assert "-A KUBE-SERVICES" in output
    assert "--to-destination 10.244.0.5:8080" in output


def synced_families(docker: Docker, name: str) -> set[str]:
    """Return the IP families whose first sync a container has logged."""
    lines = map(json.loads, docker("logs", name).splitlines())
    return {line["family"] for line in lines if line["event"] == "synced"}


def test_agent_syncs_both_families_with_the_deployed_privileges(
    docker: Docker, container: str, directory: Path
) -> None:
    docker(
        "run", "--detach", "--name", container, "--network", "none", *_PRIVILEGES,
        "--volume", f"{directory}:/manifests:ro", IMAGE, "run", "--manifests", "/manifests",
        "--node-name", "node-1", "--logging-format", "json",
    )  # fmt: skip
    wait_equal("rules", lambda: synced_families(docker, container), {"IPv4", "IPv6"})


def test_image_accepts_the_same_certificates_as_go(docker: Docker, chains: Path) -> None:
    """An API server that client-go trusts must be trusted by the agent too, and vice versa."""
    problems = {
        kind: json.loads(
            docker(
                "run", "--rm", "--network", "none", "--volume", f"{chains}:/chains:ro", "--volume",
                f"{ROOT}/tests/support/handshakes.py:/handshakes.py:ro", "--entrypoint", "python",
                IMAGE, "/handshakes.py", f"/chains/{kind}",
            )
        )
        for kind in ("accepted", "rejected")
    }  # fmt: skip
    assert {name: problem for name, problem in problems["accepted"].items() if problem} == {}
    assert [name for name, problem in problems["rejected"].items() if not problem] == []


def test_watch_tests_pass_inside_the_image(docker: Docker, tmp_path: Path) -> None:
    """Run the API watch tests with the image's Python, which may differ from the host's.

    The exception raised for a broken connection depends on the Python version.
    """
    version = run_in_image(
        docker, "python", "-c", "import platform; print(platform.python_version())"
    )
    run(
        str(ROOT / "hack/uv.sh"), "pip", "install", "--target", str(tmp_path),
        "--python-version", version.strip(), "--constraints", "requirements.lock",
        "hypothesis", "pytest", "pytest-timeout",
    )  # fmt: skip
    docker(
        "run", "--rm", "--network", "none", "--volume", f"{ROOT}:/src:ro", "--workdir", "/src",
        "--volume", f"{tmp_path}:/test-packages:ro", "--env", "PYTHONPATH=/test-packages",
        "--entrypoint", "python", IMAGE,
        "-m", "pytest", "-p", "no:cacheprovider", "tests/extended/proxy/cluster/test_watch.py",
    )  # fmt: skip


def test_agent_becomes_ready_with_legacy_certificates(
    docker: Docker, container: str, chains: Path
) -> None:
    """The agent connects to API servers that present any of the ``_LEGACY_CERTIFICATES``.

    Go clients accept these certificates, but Python's default TLS settings can reject them.
    The kubeconfigs embed their CA, which has to work with a read-only root filesystem.
    """
    servers = f"{container}-servers"
    docker(
        "run", "--detach", "--name", servers, "--network", "none", "--env", "PYTHONPATH=/src",
        "--volume", f"{ROOT}/tests:/src/tests:ro", "--volume", f"{chains}:/chains",
        "--volume", f"{ROOT}/e2e/pods/tls_servers.py:/tls_servers.py:ro",
        "--entrypoint", "python", IMAGE, "/tls_servers.py", "/chains/accepted",
    )  # fmt: skip
    try:
        wait_for("servers", lambda: "serving" in docker("logs", servers))
        for name in _LEGACY_CERTIFICATES:
            kubeconfig = f"/chains/accepted/{name}/kubeconfig"
            docker(
                "run", "--detach", "--name", container, "--network", f"container:{servers}",
                *_PRIVILEGES, "--volume", f"{chains}:/chains:ro", IMAGE, "run",
                "--kubeconfig", kubeconfig, "--node-name", "node-1",
            )  # fmt: skip
            wait_for(
                name, lambda: docker("exec", container, "onenth", "status", "--probe", "readyz")
            )
            docker("rm", "--force", container)
    finally:
        docker("rm", "--force", servers)


def test_init_writes_sysctls_only_if_privileged(docker: Docker, container: str) -> None:
    """Without privileges, ``onenth init`` reports that the write was refused, and still exits 0."""
    docker(
        "run", "--detach", "--name", container, "--network", "none",
        "--sysctl", "net.ipv4.conf.all.route_localnet=0", "--entrypoint", "sleep", IMAGE, "600",
    )  # fmt: skip
    command = (
        "run", "--rm", "--network", f"container:{container}", "--read-only",
        "--env", "ONENTH_CONNTRACK_MAX_PER_CORE=0",
        "--env", "ONENTH_IPTABLES_LOCALHOST_NODEPORTS=true",
    )  # fmt: skip
    name = "net/ipv4/conf/all/route_localnet"
    # Start with route_localnet off. A new network namespace can inherit a 1 from the host.
    docker(
        *command, "--privileged", "--entrypoint", "sh",
        IMAGE, "-c", f"echo 0 > /proc/sys/{name}",
    )  # fmt: skip
    refused = docker(*command, "--cap-drop", "ALL", IMAGE, "init")
    assert f"{name}: wanted 1, was 0, refused" in refused
    written = docker(*command, "--privileged", IMAGE, "init", "--strict")
    assert f"{name}: wanted 1, was 0, written" in written
    assert docker("exec", container, "cat", f"/proc/sys/{name}") == "1\n"


def test_the_idle_container_of_observe_mode_exits_on_sigterm(
    docker: Docker, container: str
) -> None:
    """If PID 1 ignored the signal, Docker would kill it, and the exit status would be 137."""
    daemonset = helm.objects("observe: true")["DaemonSet/onenth"]
    (spec,) = daemonset["spec"]["template"]["spec"]["containers"]
    program, *arguments = spec["command"] + spec["args"]
    docker(
        "run", "--detach", "--name", container, "--network", "none", *_PRIVILEGES,
        "--entrypoint", program, IMAGE, *arguments,
    )  # fmt: skip
    wait_for(
        "the container to idle",
        lambda: docker("top", container, "-o", "pid,comm"),
        accept=lambda processes: "sleep" in processes,
    )

    docker("stop", container)

    assert docker("wait", container).strip() == "0"


def test_container_health_check_passes_and_sigterm_stops_the_agent(
    docker: Docker, container: str, directory: Path
) -> None:
    docker(
        "run", "--detach", "--name", container, "--network", "none", "--health-interval", "1s",
        *_PRIVILEGES, "--volume", f"{directory}:/manifests:ro", IMAGE, "run", "--manifests",
        "/manifests", "--node-name", "node-1",
    )  # fmt: skip
    wait_healthy(docker, container)
    docker("stop", "--time", "20", container)
    assert docker.inspect(container)["State"]["ExitCode"] == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_nft_on_the_host_can_list_the_rules(
    docker: Docker, container: str, directory: Path
) -> None:
    """The agent must avoid set definitions that crash older versions of nft.

    The image's nft can create sets that crash the nft in Debian 12 or in kube-proxy's image.
    """
    all_kinds_of_sets = """
status: {loadBalancer: {ingress: [{ip: 203.0.113.1}]}}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [192.0.2.0/24, 198.51.100.0/24]
  sessionAffinity: ClientIP"""
    (directory / "web.yaml").write_text(_MANIFEST.replace("\nspec:", all_kinds_of_sets), "utf-8")
    docker(
        "run", "--detach", "--name", container, "--network", "none", *_PRIVILEGES,
        "--volume", f"{directory}:/manifests:ro", IMAGE,
        "run", "--manifests", "/manifests", "--node-name", "node-1", "--proxy-mode", "nftables",
        "--failover", "full",
    )  # fmt: skip
    wait_for("rules", lambda: docker("exec", container, "onenth", "status", "--probe", "readyz"))
    process = docker.inspect(container)["State"]["Pid"]

    rules = run("nsenter", "--net", f"--target={process}", "nft", "list", "ruleset").stdout

    assert "set endpoint-default/web/tcp//10.244.0.5/8080" in rules
    assert "saddr != { 192.0.2.0/24, 198.51.100.0/24 }" in rules
    assert "set resetting" in rules.partition("table ip onenth-failover")[2]
