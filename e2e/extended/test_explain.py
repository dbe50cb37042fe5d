"""``kubectl onenth explain`` and ``verify`` raise no false alarms on a real cluster.

A new cluster must look healthy. During rollouts, the plugin must report persistent problems, but
not the transient ones caused by pods coming and going.
"""

import json
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.kubectl import NAMESPACE, Object
from e2e.framework.rules import wait_programmed
from e2e.framework.services import ServicePort, expose
from e2e.framework.shell import run
from e2e.framework.workloads import PORT, Workload
from tests.support.kubectl_onenth.plugin import install_plugin


@pytest.fixture(scope="module", name="environment")
def _environment(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, str]:
    """Install the kubectl plugin, and return the environment variables to run it with."""
    return install_plugin(tmp_path_factory.mktemp("bin"), cluster.kubectl.kubeconfig)


@pytest.fixture(scope="module", name="services")
def _services(cluster: Cluster) -> Iterator[dict[int, str]]:
    """Two Services for three pods that are continuously replaced by rolling restarts.

    Maps each targetPort to the Service's ``namespace/name``. One Service targets ``PORT`` and
    works. The other is deliberately broken: it targets port 7002, where nothing listens.
    """
    workload = cluster.workload("rolling", 3, cluster.nodes)
    services = {}
    for target_port in (PORT, 7002):
        service = expose(workload, [ServicePort(80, target_port)], ipFamilyPolicy="SingleStack")
        services[target_port] = f"{NAMESPACE}/{service.name}"
    wait_programmed(cluster, service, 3)
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        rollouts = pool.submit(roll_out_until, stop, workload)
        yield services
        stop.set()
        rollouts.result()


def roll_out_until(stop: threading.Event, workload: Workload) -> None:
    deployment = f"deployment/{workload.name}"
    while not stop.is_set():
        workload.kubectl("-n", NAMESPACE, "rollout", "restart", deployment)
        workload.kubectl.wait_rolled_out(deployment)


def run_plugin(environment: Mapping[str, str], commands: Iterable[str]) -> list[Object]:
    """Run plugin commands two at a time, and return their JSON reports.

    Each command's exit code is added to its report under the key ``status``.
    """

    def report(command: str) -> Object:
        result = run("kubectl-onenth", *command.split(), "-ojson", env=environment, check=False)
        assert result.stdout, result.stderr
        fields = json.loads(result.stdout)
        print(command, fields["verdict"], sep="\n  ")  # noqa: T201  shown after a failure
        return {"status": result.returncode, **fields}

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(report, commands))


def system_object_names(cluster: Cluster, kind: str) -> list[str]:
    """Return ``namespace/name`` for every object of a kind outside the test namespace."""
    selector = f"--field-selector=metadata.namespace!={NAMESPACE}"
    items = cluster.kubectl.items(kind, "--all-namespaces", selector)
    return ["{namespace}/{name}".format(**item["metadata"]) for item in items]


def test_every_service_in_a_new_cluster_is_healthy_from_every_pod(
    cluster: Cluster, environment: Mapping[str, str]
) -> None:
    """``explain`` reports no problems, even from system pods that bypass the cluster's DNS.

    CoreDNS, the control plane and onenth's agents use their node's DNS servers on purpose, which
    must get no more than a note. So must a pod that restarted while the cluster was coming up, and
    a UDP probe that is unknown by chance.
    """
    pods, services = system_object_names(cluster, "pods"), system_object_names(cluster, "services")
    clients = ["", *(f"--from=pod/{pod}" for pod in pods)]
    commands = [f"explain {name} {client} --connect" for name in services for client in clients]

    reports = run_plugin(environment, commands)

    assert any("coredns" in pod for pod in pods)
    assert [report for report in reports if report["status"]] == []
    notes = [conclusion["text"] for report in reports for conclusion in report["conclusions"]]
    harmless = "uses its node's DNS server| restarted .* ago | are inconclusive on "
    assert [note for note in notes if not re.search(harmless, note)] == []


def test_a_healthy_service_is_not_reported_as_broken_during_rollouts(
    environment: Mapping[str, str], services: Mapping[int, str]
) -> None:
    command = f"explain {services[PORT]}"

    reports = run_plugin(environment, [f"{command} --connect", command] * 5)

    assert [report for report in reports if report["status"]] == []


def test_a_wrong_target_port_is_still_reported_during_rollouts(
    environment: Mapping[str, str], services: Mapping[int, str]
) -> None:
    """With ``--connect``, the plugin tries the targetPort and finds it closed.

    The pod spec alone can't prove the port wrong, because a pod can listen on undeclared ports.
    If the pods that refused are replaced in mid-run, the verdict only names the symptom.
    """
    reports = run_plugin(environment, [f"explain {services[7002]} --connect"] * 5)

    right = "targetPort is 7002, but the pods|nothing listens on 7002|refused by (the )?pod"
    assert [report["status"] for report in reports] == [1] * 5
    assert [report for report in reports if not re.search(right, report["verdict"])] == []


def test_an_undeclared_target_port_is_only_a_note_during_rollouts(
    environment: Mapping[str, str], services: Mapping[int, str]
) -> None:
    """Without ``--connect``, the plugin can't tell whether the port is closed, so it exits 0."""
    reports = run_plugin(environment, [f"explain {services[7002]}"] * 5)

    note = f"{services[7002]}: targetPort 7002 is not declared"
    results = {(report["verdict"].partition(" in pod")[0], report["status"]) for report in reports}
    assert results == {(note, 0)}


@pytest.mark.usefixtures("services")
def test_verify_has_no_findings_during_rollouts(environment: Mapping[str, str]) -> None:
    reports = run_plugin(environment, ["verify -A"] * 2)

    assert [report for report in reports if report["status"]] == []


def test_verify_suspects_only_the_broken_service_during_rollouts(
    cluster: Cluster, environment: Mapping[str, str], services: Mapping[int, str]
) -> None:
    """Its probes all fail, which makes ``--connect`` exit with 2 unless their cause is proven."""
    broken = cluster.kubectl.get("service", "-n", *services[7002].split("/"))["spec"]["clusterIP"]

    reports = run_plugin(environment, ["verify -A --connect"] * 4)

    suspicion = f", and connections to {broken}:80/tcp may fail"
    assert [report for report in reports if report["findings"]] == []
    assert [r for r in reports if r["status"] and not r["verdict"].endswith(suspicion)] == []
