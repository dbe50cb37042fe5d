"""Tests for the agent's Kubernetes Events, on a real API server and with the manifest's role."""

import contextlib
import datetime as dt
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.proxy.cluster.client import make_client
from agent.proxy.cluster.event_recorder import EventRecorder, NodeEvent, PendingEvent
from agent.proxy.cluster.objects import Key
from tests.support import programs
from tests.support.netns.running import RunningAgent
from tests.support.objects import node
from tests.support.paths import DEPLOY
from tests.support.real_api_server import RealApiServer, User
from tests.support.wait import until

pytestmark = pytest.mark.root

_NUMBERS = itertools.count()


@pytest.fixture(name="api", scope="module")
def _api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealApiServer]:
    """A real API server on which the user ``proxy`` has the agent's ClusterRole."""
    manifest = yaml.safe_load_all((DEPLOY / "base/install.yaml").read_text("utf-8"))
    (role,) = (obj for obj in manifest if obj["kind"] == "ClusterRole")
    with contextlib.closing(Namespace.create(owned_name("events"))) as namespace:
        namespace.run(["ip", "link", "set", "lo", "up"])
        with RealApiServer(namespace, tmp_path_factory.mktemp("events") / "api") as api:
            api.put(role, node("192.0.2.10"))
            api.grant("proxy", "onenth")
            until(lambda: api.request("GET", "/api/v1/nodes", user="proxy").status == 200)
            yield api


@pytest.fixture(name="web")
def _web(api: RealApiServer) -> Key:
    """The name for a Service in a new namespace."""
    key = Key(f"shop-{next(_NUMBERS)}", "web")
    api.put({"kind": "Namespace", "metadata": {"name": key.namespace}})
    return key


def send(api: RealApiServer, user: User, name: str, *events: NodeEvent) -> None:
    """Send Events from the node ``name``, and wait for the responses."""
    client = make_client(str(api.kubeconfig(user)))
    recorder = EventRecorder(client, name)
    for event in events:
        api.namespace.call(
            recorder._send, client, PendingEvent(event, 0.0, dt.datetime.now(dt.UTC))
        )


def test_kubectl_describe_shows_each_problem_of_each_incarnation(
    api: RealApiServer, web: Key, tmp_path: Path
) -> None:
    def put_and_await_event(value: str) -> None:
        annotations = {"onenth.dev/failover": value}
        metadata = {"namespace": web.namespace, "name": web.name, "annotations": annotations}
        api.put({"kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}})
        until(lambda: value in api.namespace.run(describe).stdout.partition("Events:")[2])

    options = [f"--kubeconfig={api.kubeconfig('admin')}", f"--cache-dir={tmp_path}"]
    describe = [programs.require("kubectl"), *options, "describe", "svc/web", "-n", web.namespace]
    prefix = ["env", f"ONENTH_KUBECONFIG={api.kubeconfig()}"]
    with contextlib.closing(RunningAgent(api.namespace, tmp_path, None, prefix=prefix)) as agent:
        agent.start()
        put_and_await_event("wrong-1")
        put_and_await_event("wrong-2")
        api.delete("Service", web.name, web.namespace)
        put_and_await_event("wrong-2")


def test_many_nodes_store_one_event(api: RealApiServer, web: Key, logs: list[Any]) -> None:
    for name in ("node-a", "node-b", "node-c"):
        send(api, "proxy", name, NodeEvent("Odd", "Sync", f"On {name}.", web, "uid"))

    stored = api.request("GET", f"/api/v1/namespaces/{web.namespace}/events").json()["items"]
    assert [item["message"] for item in stored] == ["On node-a."]
    assert logs == []


def test_a_missing_permission_is_logged_once(api: RealApiServer, web: Key, logs: list[Any]) -> None:
    send(api, "tenant", "node-a", *(NodeEvent(reason, "Sync", "Odd.", web) for reason in "ABC"))

    (entry,) = logs
    assert "403" in entry["error"]
    assert "create on events" in entry["remedy"]


def test_a_terminating_namespace_is_not_taken_for_a_missing_permission(
    api: RealApiServer, web: Key, logs: list[Any]
) -> None:
    def is_refused() -> bool:
        path = f"/api/v1/namespaces/{web.namespace}/configmaps"
        return api.request("POST", path, b'{"metadata": {"generateName": "a"}}').status == 403

    api.delete("Namespace", web.namespace)
    until(is_refused)

    send(api, "proxy", "node-a", NodeEvent("Odd", "Sync", "Odd.", web))

    assert logs == []
