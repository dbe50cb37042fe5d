"""Tests that the manifest grants exactly the permissions that a running agent uses."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.namespaces import Namespace
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.fakes.handler import Request
from tests.support.objects import endpoint_slice, named_node, service
from tests.support.paths import DEPLOY, ROOT
from tests.support.wait import until

RBAC = list(yaml.safe_load_all((DEPLOY / "base/install.yaml").read_text("utf-8")))
#: ``(verb, API group, resource)``.
Permission = tuple[str, str, str]
NODE_NAME = "node-1"


def granted_permissions() -> set[Permission]:
    return {
        (verb, group, resource)
        for role in RBAC
        if role["kind"] == "ClusterRole"
        for rule in role["rules"]
        for verb in rule["verbs"]
        for group in rule["apiGroups"]
        for resource in rule["resources"]
    }


def required_permission(request: Request) -> Permission:
    parts = request.path.strip("/").split("/")
    group = "" if parts[0] == "api" else parts[1]
    return request.verb, group, request.plural


@pytest.fixture(name="namespace")
def _namespace() -> Iterator[Namespace]:
    """Yield a new network namespace that has only a loopback interface."""
    namespace = Namespace.create(namespaces.owned_name("rbac"))
    namespace.run(["ip", "link", "set", "lo", "up"])
    yield namespace
    namespace.close(grace=0.2)


@pytest.fixture(name="server")
def _server(namespace: Namespace) -> Iterator[FakeAPIServer]:
    """Run a fake API server in the network namespace, with one Node and two Services.

    One Service's health check node port is already in use, which makes the agent create an Event.
    """
    server = namespace.call(FakeAPIServer, bookmark_seconds=0.2)
    taken = namespace.call(socket.create_server, ("0.0.0.0", 31999))
    with taken, server:
        local = service("local", "10.96.0.2")
        local["spec"] |= {
            "type": "LoadBalancer",
            "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 31999,
        }
        server.put(
            named_node(NODE_NAME),
            service("web", "10.96.0.1"),
            endpoint_slice("web", "10.0.0.1"),
            local,
        )
        yield server


@pytest.fixture(name="agent")
def _agent(
    namespace: Namespace, server: FakeAPIServer, tmp_path: Path
) -> Iterator[subprocess.Popen[str]]:
    """Run the real agent against the fake API server, logging to ``tmp_path / "log"``."""
    kubeconfig = write_kubeconfig(tmp_path / "kubeconfig", server)
    log = (tmp_path / "log").open("w")
    process = namespace.popen(
        [sys.executable, "-m", "agent", "run", "--kubeconfig", str(kubeconfig),
         "--node-name", NODE_NAME, "--proxy-mode", "nftables", "--nodeport-addresses", "all",
         "--metrics-bind-address", "127.0.0.1:10249", "--healthz-bind-address", "127.0.0.1:10256"],
        cwd=ROOT, stdout=log, stderr=subprocess.STDOUT,
        env=os.environ | {"XTABLES_LOCKFILE": str(tmp_path / "lock")},
    )  # fmt: skip
    yield process
    process.terminate()
    process.wait(20)
    log.close()


@pytest.mark.root
def test_the_role_grants_exactly_the_permissions_that_the_agent_uses(
    server: FakeAPIServer, agent: subprocess.Popen[str], tmp_path: Path
) -> None:
    """Compare the RBAC rules with the API requests that a running agent makes.

    The agent starts up, creates an Event, sees a new Service, and relists after a 410 Gone.
    """
    log = tmp_path / "log"
    plurals = ("services", "endpointslices", "nodes", "servicecidrs")
    until(lambda: all(server.watching(plural) for plural in plurals), what=log.read_text)
    until(lambda: server.seen("create", "events"), what=log.read_text)
    server.put(service("more", "10.96.0.3"))
    server.fail(Fault(status=410), verb="watch", times=4)
    before = len(server.seen("list"))
    server.cut()
    until(lambda: len(server.seen("list")) >= before + 4, what=log.read_text)
    until(lambda: all(server.watching(plural) for plural in plurals), what=log.read_text)
    assert agent.poll() is None
    assert {required_permission(request) for request in server.seen()} == granted_permissions()
    # RBAC lets the agent watch all Nodes, but it must watch only its own.
    selectors = {request.query["fieldSelector"] for request in server.seen("watch", "nodes")}
    assert selectors == {f"metadata.name={NODE_NAME}"}


def test_each_role_is_bound_once_and_only_to_the_agents_service_account() -> None:
    roles = {(role["kind"], role["metadata"]["name"]) for role in RBAC if "rules" in role}
    bound = [
        (binding["roleRef"]["kind"], binding["roleRef"]["name"])
        for binding in RBAC
        if "subjects" in binding
    ]
    assert sorted(bound) == sorted(roles)
    for binding in RBAC:
        for subject in binding.get("subjects", ()):
            assert subject == {
                "kind": "ServiceAccount", "name": "onenth", "namespace": "kube-system",
            }  # fmt: skip
