"""Run the README's "Try it on kind" walkthrough, from ``make kind`` to deleting the cluster.

The "Kill a server" section of docs/get-started.md runs along the way. The tests share a
dedicated cluster and run in order, each continuing where the previous one left off.

The walkthrough demonstrates failover, which retries failed connection attempts on another pod and
avoids dead nodes. Its client (docs/try/client.yaml) reaches the same pods through two Services, one
with failover and one without, and logs a line like this every second::

    03:17:56  with failover:  0 of 50 failed    without: 13 of 50 failed
"""

import re
from collections.abc import Iterator

import pytest

from e2e.framework.terminal import Terminal, open_terminal
from tests.support.deploy.doc_commands import KILL_SERVER_STEPS, TRIAL_STEPS, read_examples
from tests.support.paths import ROOT

(CREATE, *START), KILL_WORKER, (STATUS,), START_WORKER, (*BREAK, EXPLAIN), (DELETE,) = TRIAL_STEPS
START_CLIENT, KILL_SERVER = KILL_SERVER_STEPS


@pytest.fixture(scope="module", name="terminal")
def _terminal(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Terminal]:
    """A shell in the repository root, in which ``make kind`` creates a uniquely named cluster."""
    if request.config.getoption("--provider") != "kind":
        pytest.skip("needs --provider kind")
    docker = request.getfixturevalue("docker")
    with open_terminal(docker, tmp_path_factory.mktemp("kind")) as terminal:
        yield terminal


def failures(log: str, label: str) -> list[int]:
    """Return the number of failed connections on each line of the client's log.

    ``label`` selects the column: ``with failover`` or ``without``.
    """
    return [int(count) for count in re.findall(rf"{label}: +(\d+) of 50 failed", log)]


def test_make_kind_creates_a_cluster_without_kube_proxy(terminal: Terminal) -> None:
    """``make kind`` also prints the commands to run next, which must match the README's."""
    output = terminal(CREATE)

    assert re.findall(r"^  (kubectl .*)", output, re.MULTILINE) == START
    daemon_sets = terminal("kubectl -n kube-system get daemonsets -o name").split()
    assert "daemonset.apps/onenth" in daemon_sets
    assert "daemonset.apps/kube-proxy" not in daemon_sets


def test_failover_hides_a_server_crash_from_the_client(terminal: Terminal) -> None:
    """Killing a server causes connection failures, except through the Service with failover.

    The test tolerates one failure even with failover, because the server may die after completing a
    handshake but before the client's ``connect()`` returns. By then it is too late to retry.
    """
    log = terminal(*START, *START_CLIENT, *KILL_SERVER)

    assert sum(failures(log, "with failover")) <= 1, log
    assert sum(failures(log, "without")) > 5, log


@pytest.fixture(scope="module", name="dead_worker_output")
def _dead_worker_output(terminal: Terminal) -> str:
    """The client's log and the plugin's status while a worker is down, which is then restarted."""
    # Use one shell, because the commands share a variable that holds the worker's name. The plugin
    # exits with 2, as it can't check that worker.
    status = f"{{ {STATUS}; [ $? = 2 ]; }}"
    return terminal(*KILL_WORKER, 'echo "killed $OTHER_NODE"', status, *START_WORKER)


def test_failover_routes_around_a_dead_worker(dead_worker_output: str) -> None:
    """The Service with failover recovers in seconds, while the Service without it keeps failing."""
    log = dead_worker_output

    assert failures(log, "with failover")[-3:] == [0, 0, 0], log
    assert all(failures(log, "without")[-3:]), log


def test_status_names_the_dead_worker_as_in_the_readme(dead_worker_output: str) -> None:
    (example,) = (each for each in read_examples("README.md", "Kill a node") if each[0] == STATUS)

    worker, first_line = dead_worker_output.partition("\nkilled ")[2].splitlines()[:2]

    assert first_line.replace(worker, "onenth-worker") == example.output[0], dead_worker_output


def test_explain_output_for_a_wrong_target_port_matches_the_readme(terminal: Terminal) -> None:
    terminal(*BREAK)

    output = terminal(f"! {EXPLAIN}")

    verdict_and_remedy, _, _ = output.partition("\n\n")
    assert f"$ {EXPLAIN}\n{verdict_and_remedy}\n\n" in (ROOT / "README.md").read_text("utf-8")


def test_second_run_keeps_the_cluster_and_its_objects(terminal: Terminal) -> None:
    """Rerunning ``make kind`` works even if the user quit the walkthrough with a worker down."""
    terminal(f"docker kill {terminal.cluster}-worker")

    terminal(CREATE)

    assert terminal("kubectl get service web -o name") == "service/web\n"


def test_make_kind_delete_removes_the_cluster(terminal: Terminal) -> None:
    terminal(DELETE)

    assert terminal.cluster not in terminal("kind get clusters").split()


@pytest.mark.parametrize("command", [CREATE, DELETE])
def test_a_cluster_not_created_by_make_kind_is_left_alone(terminal: Terminal, command: str) -> None:
    """``make kind`` and ``make kind-delete`` won't touch an unrelated cluster of the same name.

    The test fakes that cluster by creating a container with kind's cluster label.
    """
    name = terminal.cluster
    node = f"--name {name}-control-plane --label io.x-k8s.kind.cluster={name}"
    terminal(f"docker create {node} $KIND_NODE_IMAGE")
    try:
        assert "was not created by 'make kind'" in terminal(f"! {command} 2>&1")
        assert name in terminal("kind get clusters").split()
    finally:
        terminal(f"docker rm --volumes {name}-control-plane")
