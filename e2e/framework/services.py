"""Create Services for the workloads in end-to-end tests."""

import dataclasses
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from e2e.framework.host import Family, by_family
from e2e.framework.kubectl import Object
from e2e.framework.workloads import PORT, TEST_LABEL, Workload


@dataclasses.dataclass(frozen=True)
class ServicePort:
    """A port of a Service, with the target port on its pods."""

    port: int
    target: int = PORT
    protocol: str = "TCP"
    name: str = ""


@dataclasses.dataclass(frozen=True)
class Service:
    """A Service with the addresses and ports that the cluster allocated.

    Attributes:
        ips: The cluster IPs by family.
        node_ports: The node ports by Service port.
        health_check_node_port: The health check node port, or 0 if unset.
    """

    name: str
    namespace: str
    ips: Mapping[Family, str]
    ports: Sequence[ServicePort]
    node_ports: Mapping[int, int]
    health_check_node_port: int

    @property
    def ip(self) -> str:
        """The Service's primary cluster IP (``spec.clusterIP``)."""
        return next(iter(self.ips.values()))


def expose(
    workload: Workload,
    ports: Sequence[ServicePort] = (ServicePort(80),),
    annotations: Mapping[str, str] | None = None,
    **fields: Any,
) -> Service:
    """Create a Service for a workload, named after it with a random suffix.

    ``fields`` are merged into the spec. This doesn't wait for the nodes to program the Service.
    """
    name = f"{workload.name}-{secrets.token_hex(2)}"
    service = _service_object(name, workload, ports, fields)
    service["metadata"]["annotations"] = annotations or {}
    workload.kubectl.apply([service])
    spec = workload.kubectl.get("-n", workload.namespace, "service", name)["spec"]
    return Service(
        name=name,
        namespace=workload.namespace,
        ips=by_family(spec["clusterIPs"]),
        ports=ports,
        node_ports={port["port"]: port["nodePort"] for port in spec["ports"] if "nodePort" in port},
        health_check_node_port=spec.get("healthCheckNodePort", 0),
    )


def _service_object(
    name: str, workload: Workload, ports: Sequence[ServicePort], fields: Object
) -> Object:
    """Return a Service manifest, which by default requests every IP family that the cluster has."""
    port_specs = [
        {"name": port.name, "port": port.port, "targetPort": port.target, "protocol": port.protocol}
        for port in ports
    ]
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": workload.namespace, "labels": {TEST_LABEL: ""}},
        "spec": {
            "selector": dict([workload.selector.split("=")]),
            "ipFamilyPolicy": "PreferDualStack",
            "ports": port_specs,
            **fields,
        },
    }
