"""Tests ``hack/try.sh``, which lets users try onenth without a cluster (docs/get-started.md).

The script creates a network namespace with a fake API server and two web servers.
"""

import os
import re
import secrets
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import programs
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE, until

HELLO = "hello from 10.64.0.12\n"


class TryScript:
    """Runs the script with a unique namespace name and a private copy of its manifests."""

    def __init__(self, directory: Path) -> None:
        programs.require("curl")
        self.name = f"onenth-t{secrets.token_hex(3)}"
        self.kubeconfig = ROOT / f".{self.name.removeprefix('onenth-')}.kubeconfig"
        self.pages = self.kubeconfig.with_suffix(".pages")
        self.manifests = directory / "cluster.yaml"
        self.manifests.write_text((ROOT / "docs/try/cluster.yaml").read_text("utf-8"), "utf-8")
        self._out = directory / "try.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the script, and wait for its API server and the web server at 10.64.0.12."""
        with self._out.open("w") as out:
            self.process = subprocess.Popen(
                [ROOT / "hack/try.sh"],
                **self._options(),
                stdout=out,
                stderr=subprocess.STDOUT,
            )
        until(lambda: "serving on http://127.0.0.1:8001" in self.output(), what=self.output)
        until(lambda: self.page() == HELLO, what=self.output)

    def run_second_instance(self) -> subprocess.CompletedProcess[str]:
        """Run the script again with the same namespace name, and wait for it to exit."""
        return subprocess.run(
            [ROOT / "hack/try.sh"],
            **self._options(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def _options(self) -> dict[str, Any]:
        own = {"TRY_NAMESPACE": self.name, "TRY_MANIFESTS": str(self.manifests)}
        return {"env": {**os.environ, **own}, "start_new_session": True}

    def output(self) -> str:
        """Return what the script has written to stdout and stderr since the last ``start``."""
        return self._out.read_text("utf-8")

    def run_in_namespace(self, *argv: str) -> str:
        """Run a command in the script's namespace and return its stdout, even if it fails."""
        return self.run(["ip", "netns", "exec", self.name, *argv])

    @staticmethod
    def run(command: list[str]) -> str:
        """Run a command from the repository root and return its stdout, even if it fails."""
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout

    def page(self) -> str:
        """Return the page served at 10.64.0.12, or an empty string if that web server is down."""
        return self.run_in_namespace("curl", "-s", "--max-time", "3", "http://10.64.0.12:8080")

    def pids(self) -> list[str]:
        """Return the IDs of all processes in the script's network namespace."""
        listed = subprocess.run(
            ["ip", "netns", "pids", self.name], capture_output=True, text=True, check=False
        )
        return listed.stdout.split()

    def close(self) -> None:
        """Stop the script, and remove its namespace and files."""
        if self.process is not None and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGTERM)
            self.process.wait(DEADLINE)
        if Path("/run/netns", self.name).exists():
            subprocess.run(["ip", "netns", "delete", self.name], check=False)
        self.kubeconfig.unlink(missing_ok=True)
        subprocess.run(["rm", "-rf", self.pages], check=True)


@pytest.fixture(name="script")
def _script(namespace: object, tmp_path: Path) -> Iterator[TryScript]:
    """Yield a runner for the script, not yet started, and clean up after the test."""
    assert namespace  # requested only to prove that network namespaces can be created
    script = TryScript(tmp_path)
    yield script
    script.close()


def test_script_serves_and_cleans_up_after_sigint(script: TryScript) -> None:
    """On Ctrl-C, the script removes its namespace and files, and exits with 130 (128 + SIGINT)."""
    script.start()
    services = script.run_in_namespace("curl", "-s", "http://127.0.0.1:8001/api/v1/services")
    kubeconfig = script.kubeconfig.read_text("utf-8")
    assert script.process is not None
    os.killpg(script.process.pid, signal.SIGINT)
    status = script.process.wait(DEADLINE)

    assert "10.96.0.10" in services
    assert "http://127.0.0.1:8001" in kubeconfig
    assert status == 130
    assert not script.kubeconfig.exists()
    assert not script.pages.exists()
    assert not Path("/run/netns", script.name).exists()


def test_getting_started_commands_work_without_a_cluster(script: TryScript) -> None:
    """Run the commands from the "Without a cluster" section of docs/get-started.md.

    curl must reach the Service, and ``onenth explain`` must show both of its endpoints.
    """
    page = (ROOT / "docs/get-started.md").read_text("utf-8")
    section = page.partition("\n## Without a cluster")[2].partition("\n## ")[0]
    start, run, *checks = [
        shlex.split(
            line.replace("onenth-try", script.name).replace(
                ".try.kubeconfig", script.kubeconfig.name
            )
        )
        for line in re.findall(r"^\$ (.*)", section, re.MULTILINE)
    ]
    script.start()
    with subprocess.Popen(run, cwd=ROOT, stdout=subprocess.DEVNULL) as agent:
        try:
            curl, explain = checks
            until(lambda: script.run(curl).startswith("hello from 10.64.0.1"), what=script.output)
            explained = script.run(explain)
        finally:
            agent.terminate()

    assert start == ["hack/try.sh", "&"]
    assert "10.64.0.11:8080" in explained
    assert "10.64.0.12:8080" in explained


def test_second_instance_lists_the_processes_using_the_namespace(script: TryScript) -> None:
    """The second instance fails with a list of PIDs and commands, and the first keeps serving."""
    script.start()
    second = script.run_second_instance()

    assert second.returncode == 1
    assert f"The namespace {script.name} is in use by these processes:" in second.stderr
    named = [line.split()[0] for line in second.stderr.splitlines()[1:-1]]
    assert sorted(named) == sorted(script.pids()) != []
    assert "hack/pages.py 10.64.0.11 8080" in second.stderr
    assert script.page() == HELLO


def test_killed_script_leaves_no_processes_behind(script: TryScript) -> None:
    """Sending SIGKILL to the script alone also stops its servers, and a new run then succeeds."""
    script.start()
    assert script.process is not None
    script.process.kill()
    script.process.wait(DEADLINE)
    until(lambda: script.pids() == [], what=script.pids)
    script.start()

    assert script.page() == HELLO


def test_invalid_manifest_is_reported_once_with_its_path(script: TryScript) -> None:
    """The API server keeps serving the previous objects, and reloads the file once it is fixed."""
    script.start()
    good = script.manifests.read_text("utf-8")

    def services() -> str:
        return script.run_in_namespace("curl", "-s", "http://127.0.0.1:8001/api/v1/services")

    script.manifests.write_text(f"{good}\n  slip: [", "utf-8")
    until(lambda: "failed to load" in script.output(), what=script.output)
    kept = services()
    script.manifests.write_text(good.replace("10.96.0.10", "10.96.0.11"), "utf-8")
    until(lambda: "10.96.0.11" in services(), what=script.output)

    assert "10.96.0.10" in kept
    (line,) = [line for line in script.output().splitlines() if "failed to load" in line]
    assert f"keeping the previous objects: {script.manifests}:" in line
