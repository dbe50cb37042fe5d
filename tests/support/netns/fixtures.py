"""A pytest plugin with the fixtures for real-kernel tests, which always run in network namespaces.

A ``backend`` parameter selects what programs the rules: onenth in iptables mode ("nft" or
"legacy"), onenth in nftables mode (``NFTABLES``), or kube-proxy in nftables mode (``KUBE_PROXY``).
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.namespaces import Namespace, NamespaceError
from agent.diagnostics.testbed.testbed import Testbed
from agent.errors import NetlinkError
from agent.linux import nfacct
from tests.support import programs
from tests.support.netns.requirements import skip_reason
from tests.support.netns.running import BACKENDS, LOCALHOST_NODE_PORTS, NFTABLES, Host
from tests.support.netns.small_cluster import SmallCluster
from tests.support.paths import ROOT

#: Every test in these directories is marked ``root``.
KERNEL_DIRECTORIES = (ROOT / "tests/kernel", ROOT / "tests/extended/kernel")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if any(map(item.path.is_relative_to, KERNEL_DIRECTORIES)):
            item.add_marker(pytest.mark.root)


@functools.cache
def backend_skip_reason(backend: str) -> str:
    """Return why an iptables backend is unusable here, or an empty string if it works."""
    program = programs.require(f"xtables-{backend}-multi")
    namespace = Namespace.create(namespaces.owned_name("probe"))
    try:
        namespace.run([program, "iptables", "-w", "-t", "nat", "-S"])
    except NamespaceError:
        module = "nft_chain_nat" if backend == "nft" else "iptable_nat"
        return f"needs the nat table of iptables-{backend}: run `sudo modprobe {module}`"
    finally:
        namespace.close()
    return ""


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a ``root`` test if this machine can't create namespaces or use the test's backend."""
    if item.get_closest_marker("root") is None:
        return
    if reason := skip_reason():
        pytest.skip(reason)

    params = getattr(item, "callspec", None)
    for value in params.params.values() if params is not None else ():
        if value in BACKENDS and (reason := backend_skip_reason(value)):
            pytest.skip(reason)


@functools.cache
def counters_skip_reason() -> str:
    """Return why iptables rules can't use nfacct counters here, or an empty string if they can."""
    namespace = Namespace.create(namespaces.owned_name("probe"))
    try:
        namespace.call(nfacct.ensure, "probe")
        rule = ["-A", "INPUT", "-m", "nfacct", "--nfacct-name", "probe"]
        namespace.run(["xtables-nft-multi", "iptables", *rule])
    except NamespaceError, NetlinkError:
        return "needs nfacct counters: run `sudo modprobe xt_nfacct`"
    finally:
        namespace.close()
    return ""


@pytest.fixture
def counters() -> None:
    """Skip the test if the kernel doesn't support nfacct packet counters."""
    if reason := counters_skip_reason():
        pytest.skip(reason)


@pytest.fixture(scope="session", autouse=True)
def own_xtables_lock(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give each test process its own xtables lock, as all namespaces share the default one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XTABLES_LOCKFILE", str(tmp_path_factory.mktemp("xtables") / "lock"))
        yield


@pytest.fixture
def make_namespace() -> Iterator[Callable[[], Namespace]]:
    """Yield a function that creates an empty network namespace, deleted after the test."""
    if reason := skip_reason():
        pytest.skip(reason)
    created: list[Namespace] = []

    def make() -> Namespace:
        namespace = Namespace.create(namespaces.owned_name("test"))
        created.append(namespace)
        namespace.run(["ip", "link", "set", "lo", "up"])
        return namespace

    yield make
    for namespace in created:
        namespace.close(grace=0.2)


@pytest.fixture
def namespace(make_namespace: Callable[[], Namespace]) -> Namespace:
    """Return a new, empty network namespace with loopback up."""
    return make_namespace()


@pytest.fixture(scope="session")
def clusters() -> Iterator[Callable[[str, str], SmallCluster]]:
    """Yield a function that returns the cluster for a backend and a ``--dispatch`` layout.

    The layout says whether KUBE-SERVICES is a flat list of rules or a tree of chains. Each cluster
    is created on first use, and shared for the rest of the test session.
    """
    with contextlib.ExitStack() as stack:

        @functools.cache
        def get(backend: str, layout: str) -> SmallCluster:
            localhost = [LOCALHOST_NODE_PORTS] if backend in BACKENDS else []
            return stack.enter_context(SmallCluster(backend, "--dispatch", layout, *localhost))

        yield get


@pytest.fixture(params=[*BACKENDS, NFTABLES])
def cluster(
    request: pytest.FixtureRequest, clusters: Callable[[str, str], SmallCluster]
) -> SmallCluster:
    """Return a shared cluster with a running agent and servers. Tests must undo their changes."""
    return clusters(request.param, "flat")


@pytest.fixture(params=BACKENDS)
def iptables_cluster(
    request: pytest.FixtureRequest, clusters: Callable[[str, str], SmallCluster]
) -> SmallCluster:
    """Like ``cluster``, but only for the two backends of onenth's iptables mode."""
    return clusters(request.param, "flat")


@pytest.fixture
def host(namespace: Namespace, tmp_path: Path) -> Iterator[Host]:
    """Yield a node with a fake API server and no pods. Agents started on it stop after the test."""
    with Host(namespace, tmp_path) as node:
        yield node
        assert node.api.crashes == []


@pytest.fixture
def testbed() -> Iterator[Testbed]:
    """Yield a simulated cluster network with three pods, but no servers or Service rules."""
    with Testbed() as network:
        yield network
