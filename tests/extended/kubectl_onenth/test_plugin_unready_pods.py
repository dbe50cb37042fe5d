"""Test how ``kubectl onenth explain`` says why no pod is ready, from statuses and Events."""

import pytest
import yaml

from tests.support.kubectl_onenth.exec_cluster import ExecCluster, warning
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.shop import Shop, server, service
from tests.support.objects import Object
from tests.support.paths import DEPLOY

CREATING = "no pod is ready: container main is waiting: ContainerCreating"
NO_CONFIG_MAP = 'MountVolume.SetUp failed for volume "config" : configmap "settings" not found'


def waiting(reason: str, message: str = "", /, **last_exit: object) -> list[Object]:
    """Return the Service without endpoints, and its pod web-1, whose container is waiting."""
    unready = server(1)
    status: Object = {"name": "main", "state": {"waiting": {"reason": reason, "message": message}}}
    status["lastState"] = {"terminated": last_exit} if last_exit else {}
    unready["status"]["containerStatuses"] = [status]
    return [service()[0], unready]


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (
            {"conditions": [{"type": "PodScheduled", "status": "False", "message": "no node"}]},
            "not scheduled: no node",
        ),
        (
            {"initContainerStatuses": [{"name": "migrate", "state": {"running": {}}}]},
            "container migrate is running but has not finished starting",
        ),
        (
            {"conditions": [{"type": "Ready", "status": "False", "message": "a gate"}]},
            "the Ready condition is False. a gate",
        ),
    ],
)
def test_the_first_line_says_why_no_pod_is_ready(shop: Shop, status: Object, state: str) -> None:
    unready = server(1)
    unready["status"] |= status
    assert shop.explain("svc/web", service()[0], unready) == (f"no pod is ready: {state}", 1)


def test_start_error_is_quoted_instead_of_pointing_to_an_empty_log(shop: Shop) -> None:
    """The first line has the end of containerd's long message, and a note has all of it."""
    cause = 'exec: "webserver": executable file not found in $PATH'
    message = (
        "failed to create containerd task: failed to create shim task: OCI runtime create failed:"
        f" runc create failed: unable to start container process: {cause}: unknown"
    )
    pod = waiting("CrashLoopBackOff", exitCode=128, reason="StartError", message=message)

    verdict, _ = shop.explain("svc/web", *pod)

    assert verdict.endswith(cause)
    assert "containerd task" not in verdict
    assert (message in shop.output, "logs" in shop.output) == (True, False)


def test_a_container_that_did_run_points_to_its_log(shop: Shop) -> None:
    shop.explain("svc/web", *waiting("CrashLoopBackOff", "back-off", exitCode=1, reason="Error"))
    assert "'kubectl -n shop logs web-1 -c main --previous'" in shop.output


def test_the_status_takes_precedence_over_events(shop: Shop) -> None:
    pod = waiting("ErrImagePull", "no such image")
    verdict, _ = shop.explain("svc/web", *pod, warning("web-1", "FailedMount", NO_CONFIG_MAP))
    assert verdict == "no pod is ready: container main is waiting: ErrImagePull: no such image"


def test_the_latest_helpful_warning_about_the_pod_is_quoted(shop: Shop) -> None:
    events = (
        warning("web-1", "FailedMount", NO_CONFIG_MAP, minute=2),
        warning("web-1", "FailedMount", "an older problem", minute=1),
        warning("web-1", "BackOff", "back-off restarting", minute=3),
        warning("web-1", "FailedMount", "about a deleted pod of that name", minute=4, uid="old"),
        warning("web-9", "FailedMount", "about another pod", minute=5),
        warning("web-1", "Pulled", "not a warning", minute=6) | {"type": "Normal"},
    )
    result = shop.explain("svc/web", *waiting("ContainerCreating"), *events)
    assert result == (f"no pod is ready: {NO_CONFIG_MAP}", 1)


def test_kubectl_describe_is_suggested_if_events_are_forbidden(shop: Shop) -> None:
    shop.forbidden = {"events"}
    event = warning("web-1", "FailedMount", NO_CONFIG_MAP)
    assert shop.explain("svc/web", *waiting("ContainerCreating"), event) == (CREATING, 1)
    assert "'kubectl -n shop describe pod web-1' shows its events." in shop.output


def test_a_hostile_event_neither_controls_nor_floods_the_terminal(shop: Shop) -> None:
    event = warning("web-1", "FailedMount", "\x1b[2J\nhealthy " * 10_000)
    verdict, _ = shop.explain("svc/web", *waiting("ContainerCreating"), event)
    assert verdict.startswith("no pod is ready: \\x1b[2J healthy")
    assert "".join(shop.lines).isprintable()
    assert len(shop.output) < 3000


def test_the_plugins_role_grants_exactly_the_lists_that_it_uses(
    cluster: ExecCluster, shop: Shop
) -> None:
    """An unready pod makes ``explain`` list Events, and ``-n`` makes ``verify`` list Namespaces."""
    shop.explain("svc/web", *waiting("ContainerCreating"))
    kubectl_onenth(cluster, "verify", "-n", "absent")

    role = next(yaml.safe_load_all((DEPLOY / "plugin-rbac.yaml").read_text("utf-8")))
    granted = {
        (verb, resource)
        for rule in role["rules"]
        for verb in rule["verbs"]
        for resource in rule["resources"]
    }
    assert granted == {("list", resource) for resource in cluster.listed}


def test_a_container_that_restarts_may_have_been_killed_by_its_liveness_probe(shop: Shop) -> None:
    shop.explain("svc/web", *waiting("CrashLoopBackOff", exitCode=137, reason="Error"))

    assert "'kubectl -n shop describe pod web-1' shows whether a liveness probe" in shop.output


def test_a_node_that_is_not_ready_comes_before_the_state_of_its_pods(shop: Shop) -> None:
    unready = server(2)
    unready["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    shop.nodes[1].is_node_ready = False

    verdict = "no pod is ready: node node-2 is not ready"
    assert shop.explain("svc/web --from=pod/client", service()[0], unready) == (verdict, 1)


def test_published_endpoints_whose_pods_are_not_ready_are_named(shop: Shop) -> None:
    sealed = server(2)
    sealed["status"]["conditions"] = [{"type": "Ready", "status": "False"}]

    verdict, status = shop.explain(
        "svc/web", *service(server(1), sealed, publishNotReadyAddresses=True)
    )

    note = "publishNotReadyAddresses sends clients to the unready pod web-2"
    assert (verdict.partition(";")[0], status) == (note, 0)
