"""Render and package onenth's Helm chart with the real helm binary. No cluster is needed."""

import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support import programs
from tests.support.objects import NODE
from tests.support.paths import DEPLOY

CHART = DEPLOY / "chart"
#: The one value that a checkout's chart requires, as a command-line option.
IMAGE = "--set=image.repository=onenth"


def run(*arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run helm and capture its output, without checking the exit status."""
    argv = [programs.require("helm"), *arguments]
    return subprocess.run(
        argv, input=stdin, capture_output=True, text=True, check=False, timeout=60
    )


def output(*arguments: str | Path, stdin: str = "") -> str:
    """Run helm, assert that it succeeds, and return its standard output."""
    done = run(*arguments, stdin=stdin)
    assert done.returncode == 0, done.stderr
    return done.stdout


def dry_run_install(values: str) -> str:
    """Dry-run an install with YAML ``values``, and return the manifests followed by the notes."""
    return output("install", "onenth", CHART, IMAGE, "--dry-run=client", "-f", "-", stdin=values)


def package(directory: Path, version: str) -> Path:
    """Package the chart as ``version`` into ``directory``, and return the archive's path."""
    output("package", CHART, "--version", version, "--destination", directory)
    return directory / f"onenth-{version}.tgz"


def manifests(values: str, chart: Path = CHART) -> str:
    """Render the chart to YAML as the release ``onenth`` in kube-system.

    ``values`` is the content of a values file, not its path.
    """
    return output("template", "onenth", chart, IMAGE, "-n", "kube-system", "-f", "-", stdin=values)


def objects(values: str, chart: Path = CHART) -> dict[str, Any]:
    """Render the chart with the YAML ``values``, and return its objects keyed by ``Kind/name``."""
    documents = yaml.load_all(manifests(values, chart), yaml.CSafeLoader)
    return {f"{obj['kind']}/{obj['metadata']['name']}": obj for obj in documents if obj}


def environment(rendered: dict[str, Any]) -> dict[str, str]:
    """Return the environment variables that the agent's container gets on the test node ``NODE``.

    ``rendered`` is the rendered chart, as returned by ``objects``.
    """
    pod = rendered["DaemonSet/onenth"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    # A variable without a literal value gets the node's name from the downward API.
    return {item["name"]: item.get("value", NODE) for item in container["env"]}


def monitoring_crd(kind: str) -> str:
    """Return the YAML of a stand-in CRD for a Prometheus Operator kind. It accepts any field."""
    return f"""
        apiVersion: apiextensions.k8s.io/v1
        kind: CustomResourceDefinition
        metadata: {{name: {kind.lower()}s.monitoring.coreos.com}}
        spec:
          group: monitoring.coreos.com
          scope: Namespaced
          names: {{kind: {kind}, plural: {kind.lower()}s}}
          versions:
            - name: v1
              served: true
              storage: true
              schema:
                openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}
    """
