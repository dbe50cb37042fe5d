"""Test that patching kube-proxy keeps its own readiness probe and affinity."""

import pytest

from tests.extended.deploy.guides.reader import (
    CANARY,
    KUBE_PROXY,
    ONENTH,
    OTHER,
    Reader,
    add_kube_proxy,
)
from tests.extended.deploy.guides.simulated_nodes import (
    DAEMONSETS,
)
from tests.support.deploy.guides import Section
from tests.support.history import check_out
from tests.support.node_types import LINUX
from tests.support.objects import Object

pytestmark = pytest.mark.root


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
