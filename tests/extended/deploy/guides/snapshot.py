"""Save and restore what the guides install, which is much quicker than running their commands."""

from tests.extended.deploy.guides.simulated_nodes import CONFIG_MAPS, DAEMONSETS, SimulatedNodes
from tests.support.objects import Object
from tests.support.wait import until

_CORE, _RBAC = "/api/v1/namespaces/kube-system", "/apis/rbac.authorization.k8s.io/v1"
#: The lists of every object that the guides create. The Secrets hold Helm's history.
INSTALLED_OBJECTS = (
    DAEMONSETS,
    CONFIG_MAPS,
    f"{_CORE}/secrets",
    f"{_CORE}/serviceaccounts",
    *(
        f"{_RBAC}/{kind}{plural}?labelSelector=app.kubernetes.io/name=onenth"
        for kind in ("clusterrole", "namespaces/default/role")
        for plural in ("s", "bindings")
    ),
)


class Snapshot:
    """The installed objects, and the nodes' labels."""

    def __init__(self, nodes: SimulatedNodes) -> None:
        self._labels = nodes.labels()
        self._proxies = nodes.proxies()
        self._objects = {
            path.partition("?")[0]: nodes.send("GET", path)["items"] for path in INSTALLED_OBJECTS
        }

    def restore(self, nodes: SimulatedNodes) -> None:
        """Recreate the objects in a cluster that has none, and wait until the pods are ready."""
        for node, proxy in self._labels.items():
            nodes.label(node, proxy)
        for path, objects in self._objects.items():
            for obj in objects:
                _create(nodes, path, obj)
        until(lambda: nodes.proxies() == self._proxies, what=nodes.proxies)
        until(lambda: all(map(_is_rolled_out, nodes.send("GET", DAEMONSETS)["items"])))


def _create(nodes: SimulatedNodes, path: str, obj: Object) -> None:
    metadata = obj["metadata"]
    kept = {key: metadata.get(key) for key in ("name", "labels", "annotations")}
    nodes.send("POST", path, obj | {"metadata": kept})
    # Give the fields back to their managers, or a server-side apply would report conflicts.
    managers = {"metadata": {"managedFields": metadata.get("managedFields")}}
    nodes.send("PATCH", f"{path}/{metadata['name']}", managers)


def _is_rolled_out(daemonset: Object) -> bool:
    status = daemonset["status"]
    is_current = status.get("observedGeneration") == daemonset["metadata"]["generation"]
    return is_current and status.get("numberAvailable", 0) == status["desiredNumberScheduled"]
