"""Run the onenth CLI in-process, against the sample cluster of ``tests.support.fakes.dumps``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import yaml
from click.testing import CliRunner, Result

from agent.cli.main import cli
from tests.support.fakes.dumps import rules_for, sample_store, saved

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


VALID_DUMP = saved(rules_for(sample_store()))


def onenth(*argv: str, stdin: str | None = None) -> Result:
    """Invoke the CLI in-process, and return its exit code and captured output."""
    return CliRunner().invoke(cli, list(argv), input=stdin)


def manifests(directory: Path, *, ready: Sequence[bool] = (True, True, True), **spec: Any) -> str:
    """Write manifests for the sample Service shop/web, and return the directory's path.

    Args:
        directory: Where to write the Service and its EndpointSlice. Created if it is missing.
        ready: The ``ready`` condition of each of the three endpoints.
        spec: Fields to add to or override in the Service's spec.
    """
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "type": "NodePort",
            "clusterIP": "10.96.0.1",
            "ports": [{"name": "http", "port": 80, "nodePort": 30080}],
            **spec,
        },
    }
    endpoints = [
        {"addresses": [ip], "conditions": {"ready": is_ready}, "nodeName": "node-b"}
        for ip, is_ready in zip(("10.64.0.1", "10.64.0.2", "10.64.1.3"), ready, strict=True)
    ]
    endpoint_slice = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "namespace": "shop",
            "name": "web-1",
            "labels": {"kubernetes.io/service-name": "web"},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": endpoints,
    }
    directory.mkdir(exist_ok=True)
    text = yaml.safe_dump_all([service, endpoint_slice])
    (directory / "web.yaml").write_text(text, "utf-8")
    return str(directory)


def agent_flags(directory: str) -> tuple[str, ...]:
    """Return CLI flags that make a command read the manifests in ``directory``.

    The node name, node IP and cluster CIDR match the sample cluster's rules in ``VALID_DUMP``.
    """
    cidr = ("--cluster-cidr", "10.64.0.0/16")
    return ("--manifests", directory, "--node-name", "node-a", *cidr, "--node-ip", "192.0.2.10")
