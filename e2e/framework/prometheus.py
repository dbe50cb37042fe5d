"""Run a real Prometheus on the test machine, to scrape the agents and evaluate onenth's alerts."""

import contextlib
import json
import socket
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from e2e.framework.cluster import Cluster
from e2e.framework.manifests import alert_rules
from e2e.framework.shell import wait_for
from tests.support import programs

#: The scrape and rule evaluation interval. Prometheus also caps the scrape timeout at this value.
_INTERVAL = "5s"


class Prometheus:
    """A client for the Prometheus HTTP API."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/"

    def get(self, path: str, **query: str) -> Any:
        """Send a GET request and return the ``data`` field of the response.

        Raises:
            OSError: The request failed or returned an error status.
        """
        url = self._url + path + ("?" + urllib.parse.urlencode(query) if query else "")
        try:
            with urllib.request.urlopen(url, timeout=10) as response:  # noqa: S310  always http
                return json.load(response).get("data")
        except urllib.error.HTTPError as error:
            error.close()  # an HTTPError holds an open socket
            raise

    def query(self, expr: str) -> list[dict[str, Any]]:
        """Run an instant query and return its series."""
        series: list[dict[str, Any]] = self.get("api/v1/query", query=expr)["result"]
        return series

    def wait_scraped(self, targets: int) -> None:
        """Wait until exactly this many targets have been scraped successfully since this call."""
        fresh = f"timestamp(up == 1) > {time.time()}"
        wait_for(f"{targets} targets are scraped", lambda: len(self.query(fresh)) == targets)

    def alerts(self) -> dict[str, str]:
        """Map the name of each active alert to its state: ``pending`` or ``firing``."""
        return {
            alert["labels"]["alertname"]: alert["state"]
            for alert in self.get("api/v1/alerts")["alerts"]
        }


@contextlib.contextmanager
def prometheus(cluster: Cluster, directory: Path) -> Iterator[Prometheus]:
    """Run Prometheus during the ``with`` block, with its config, data and log in ``directory``.

    If Prometheus isn't installed, the test is skipped, or fails if ``REQUIRE_PROGRAMS`` is set.
    """
    program = programs.require("prometheus")
    # Debian builds Prometheus without Kubernetes service discovery, so use static targets.
    targets = {node.name: cluster.agents.metrics_target(node) for node in cluster.nodes}
    config = {
        "global": {"scrape_interval": _INTERVAL, "evaluation_interval": _INTERVAL},
        "rule_files": ["rules.yaml"],
        "scrape_configs": [{
            "job_name": "onenth",
            "static_configs": [
                {"targets": [target], "labels": {"node": node}} for node, target in targets.items()
            ],
        }],
    }  # fmt: skip
    (directory / "prometheus.yaml").write_text(yaml.safe_dump(config), "utf-8")
    (directory / "rules.yaml").write_text(yaml.safe_dump(alert_rules()), "utf-8")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with (directory / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(
            [program, "--config.file", "prometheus.yaml",
             "--storage.tsdb.path", str(directory / "db"),
             "--web.listen-address", f"127.0.0.1:{port}"],
            cwd=directory, stdout=log, stderr=log,
        )  # fmt: skip
    try:
        server = Prometheus(port)
        wait_for("Prometheus is ready", lambda: server.get("api/v1/status/buildinfo"))
        yield server
    finally:
        process.terminate()
        process.wait(30)
