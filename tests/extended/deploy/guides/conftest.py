"""Fixtures for following the installation guides on simulated nodes.

The API server, the DaemonSet controller, Helm and kubectl are real. Commands that need a kubelet,
such as ``kubectl exec``, are left to the tests in e2e/.
"""

import contextlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from tests.extended.deploy.guides.reader import (
    CANARY,
    KUBE_PROXY,
    ONENTH,
    OTHER,
    SHOP_SERVICES,
    Reader,
    add_kube_proxy,
    add_service,
)
from tests.extended.deploy.guides.simulated_nodes import PODS, SimulatedNodes
from tests.extended.deploy.guides.snapshot import INSTALLED_OBJECTS, Snapshot
from tests.support import programs
from tests.support.deploy.guides import Section
from tests.support.paths import DEPLOY
from tests.support.real_api_server import RealApiServer
from tests.support.wait import until

type SetUp = Callable[[Reader], None]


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
    for path in INSTALLED_OBJECTS:
        nodes.send("DELETE", path)
    for name in nodes.labels():
        nodes.delete(name)
    until(lambda: not nodes.send("GET", PODS)["items"])


@pytest.fixture(name="reader")
def _reader(nodes: SimulatedNodes, tmp_path: Path) -> Reader:
    """A reader with a checkout."""
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    return Reader(nodes, tmp_path)


@pytest.fixture(name="starting_points", scope="session")
def _starting_points() -> dict[SetUp, Snapshot]:
    return {}


@pytest.fixture(name="start_from")
def _start_from(
    reader: Reader, starting_points: dict[SetUp, Snapshot]
) -> Callable[[SetUp], Reader]:
    """A function that runs a setup the first time, and later restores its result."""

    def start_from(set_up: SetUp) -> Reader:
        if set_up in starting_points:
            starting_points[set_up].restore(reader.nodes)
        else:
            set_up(reader)
            starting_points[set_up] = Snapshot(reader.nodes)
        return reader

    return start_from


def _install_alongside(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.follow(Section.INSTALL)
    reader.expect(KUBE_PROXY, KUBE_PROXY)


def _prepare(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY)
    reader.expect(KUBE_PROXY, KUBE_PROXY)


def _migrate(reader: Reader) -> None:
    for node in (CANARY, OTHER):
        reader.nodes.label(node, ONENTH)
    reader.expect(ONENTH, ONENTH)


def _park(reader: Reader) -> None:
    _prepare(reader)
    _migrate(reader)
    reader.follow(Section.MAKE_DEFAULT)
    reader.nodes.label(OTHER, None)
    reader.expect(ONENTH, ONENTH)


def _install(reader: Reader) -> None:
    reader.follow(Section.INSTALL_WITH_HELM)
    reader.expect(ONENTH, ONENTH)


@pytest.fixture(name="alongside")
def _alongside(start_from: Callable[[SetUp], Reader]) -> Reader:
    """A reader who has just installed the chart in a cluster that runs kube-proxy."""
    return start_from(_install_alongside)


@pytest.fixture(name="prepared")
def _prepared(start_from: Callable[[SetUp], Reader]) -> Reader:
    """A reader who is about to migrate the canary."""
    return start_from(_prepare)


@pytest.fixture(name="migrated")
def _migrated(prepared: Reader) -> Reader:
    """A reader whose nodes all run onenth, with kube-proxy still installed."""
    _migrate(prepared)
    return prepared


@pytest.fixture(name="parked")
def _parked(start_from: Callable[[SetUp], Reader]) -> Reader:
    """A reader who has made onenth the default. The second node has no label, as if it were new."""
    return start_from(_park)


@pytest.fixture(name="installed")
def _installed(start_from: Callable[[SetUp], Reader]) -> Reader:
    """A reader who has installed onenth on a new cluster."""
    return start_from(_install)


@pytest.fixture(name="shop")
def _shop(reader: Reader) -> Iterator[Reader]:
    """A reader with the Service shop/web, which has an external IP, and one that has none."""
    reader.nodes.send("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
    add_service(reader, "web", type="LoadBalancer", externalIPs=["198.51.100.7"])
    add_service(reader, "plain")
    yield reader
    reader.nodes.send("DELETE", SHOP_SERVICES)
