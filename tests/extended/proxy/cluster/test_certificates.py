"""Tests for verifying the API server's TLS certificate.

Users expect the agent, which relies on OpenSSL, to trust the same certificates as Go clients such
as kubectl. Where OpenSSL is stricter, the error must explain why.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from agent.proxy.cluster.client import make_client
from agent.proxy.cluster.event_recorder import EventRecorder, NodeEvent
from tests.support import handshakes, programs
from tests.support.fakes import certificates
from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig
from tests.support.paths import ROOT
from tests.support.wait import until

#: Maps an invalid certificate's name to two strings expected in the error: the cause and the fix.
_EXPECTED_ERRORS = {
    "unknown authority": ("unable to get local issuer certificate", "certificate-authority"),
    "self-signed": ("self-signed certificate", "certificate-authority"),
    "expired": ("certificate has expired", "renew"),
    "another name": ("certificate is not valid for '127.0.0.1'", "--tls-server-name"),
    "for clients": ("unsuitable certificate purpose", "serverAuth"),
}
#: Maps each certificate that only Go accepts to the cause expected in the agent's error.
_UNUSUAL_CAUSES = {
    "netscape type client": "without nsCertType",
    "netscape type alone": "without nsCertType",
    "for any use": "the usage 'any' is not enough",
    "subject of its authority": "it has the same subject as its CA",
    "authority renewed": "the CA was renewed",
    "two authorities of one name": "two CAs have the same name",
}


def _installed_pythons() -> Iterator[str]:
    """Yield one interpreter for each Python version that is supported, from PATH or pyenv."""
    directories = [Path(directory) for directory in os.get_exec_path()]
    directories += Path.home().glob(".pyenv/versions/*/bin")
    for minor in range(14, 30):
        for directory in directories:
            program = directory / f"python3.{minor}"
            # Skip pyenv's shims, which exist even for inactive versions but fail to run them.
            if program.is_file() and directory.name != "shims":
                yield str(program)
                break


@pytest.fixture(name="chains", scope="module")
def _chains(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory of server certificate chains, laid out as ``GROUP/CASE/``.

    The groups are ``accepted`` (by both Go and the agent), ``unusual`` (accepted only by Go) and
    ``rejected`` (by both).
    """
    directory = tmp_path_factory.mktemp("chains")
    certificates.write_accepted(directory / "accepted")
    certificates.write_unusual(directory / "unusual")
    certificates.write_rejected(directory / "rejected")
    return directory


def _handshake_errors(python: str, directory: Path) -> dict[str, str]:
    """Use the interpreter ``python`` to attempt a TLS handshake with each chain in ``directory``.

    Returns a dict from each chain's name to its error message, or to "" if the handshake succeeded.
    """
    command = [python, str(ROOT / "tests/support/handshakes.py"), str(directory)]
    environment = {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=60)
    problems: dict[str, str] = json.loads(result.stdout)
    return problems


@pytest.mark.parametrize("python", list(_installed_pythons()), ids=lambda python: Path(python).name)
def test_each_python_accepts_the_same_certificates_as_go(chains: Path, python: str) -> None:
    """The result must not depend on the ``ssl`` defaults, which vary between Python versions."""
    accepted = _handshake_errors(python, chains / "accepted")
    rejected = _handshake_errors(python, chains / "rejected")

    assert {name: problem for name, problem in accepted.items() if problem} == {}
    assert [name for name, problem in rejected.items() if not problem] == []
    assert (len(accepted), len(rejected)) == (8, 14)
    for name, parts in _EXPECTED_ERRORS.items():
        assert all(part in rejected[name] for part in parts), rejected[name]


@pytest.mark.parametrize("python", list(_installed_pythons()), ids=lambda python: Path(python).name)
def test_error_explains_why_an_unusual_certificate_is_rejected(chains: Path, python: str) -> None:
    """These certificates work with kubectl, so the error must give both the cause and a fix."""
    problems = _handshake_errors(python, chains / "unusual")

    assert problems.keys() == _UNUSUAL_CAUSES.keys()
    for name, cause in _UNUSUAL_CAUSES.items():
        assert cause in problems[name]
        assert "issue a new certificate for the API server" in problems[name]


@pytest.mark.parametrize(
    ("pattern", "matching"),
    [
        ("*.local", []),
        ("*.api.local", ["xy.api.local"]),
        ("x*.api.local", []),
        ("*.*.local", []),
        ("*.0.0.1", []),
        ("*", []),
    ],
)
def test_wildcard_matches_one_label(tmp_path: Path, pattern: str, matching: list[str]) -> None:
    """A wildcard must be the entire first label of a DNS name, and never matches an IP address."""
    root, directory = certificates.make_ca(), tmp_path / "chain"
    names = x509.SubjectAlternativeName([x509.DNSName(pattern)])
    certificates.write(directory, root, certificates.Certificate("server", root, names))
    hosts = ("local", "api.local", "xy.api.local", "x_y.api.local", "api.other", "127.0.0.1")

    assert [host for host in hosts if not handshakes.connect(directory, host)] == matching


@pytest.mark.parametrize(
    ("pattern", "host"), [("*.local", "api.local"), ("*.api.local", "x_y.api.local")]
)
def test_error_explains_an_unusual_wildcard(tmp_path: Path, pattern: str, host: str) -> None:
    """Go matches these wildcards and OpenSSL does not, so the error states OpenSSL's rule."""
    root, directory = certificates.make_ca(), tmp_path / "chain"
    names = x509.SubjectAlternativeName([x509.DNSName(pattern)])
    certificates.write(directory, root, certificates.Certificate("server", root, names))

    assert "Wildcards do not match names with underscores" in handshakes.connect(directory, host)


def test_kubectl_rejects_only_the_certificates_in_the_rejected_group(
    chains: Path, tmp_path: Path
) -> None:
    """Use a real Go client to confirm what the other tests assume about Go's verifier."""
    kubectl = programs.require("kubectl")
    for directory in chains.glob("*/*"):
        with FakeAPIServer(tls=(directory / "leaf.pem", directory / "leaf.key")) as server:
            kubeconfig = kubeconfig_for(server, directory / "ca.pem", tmp_path / "kubeconfig")
            command = [kubectl, "--kubeconfig", str(kubeconfig), "get", "--raw", "/version"]
            result = subprocess.run(command, capture_output=True, check=False, timeout=60)

        assert (result.returncode == 0) == (directory.parent.name != "rejected"), directory.name


def test_event_recorder_trusts_an_intermediate_ca(chains: Path, tmp_path: Path) -> None:
    """The kubeconfig's CA bundle holds only an intermediate CA, without its root."""
    directory = chains / "accepted/only an intermediate is trusted"
    with FakeAPIServer(tls=(directory / "leaf.pem", directory / "leaf.key")) as server:
        kubeconfig = str(kubeconfig_for(server, directory / "ca.pem", tmp_path / "kubeconfig"))
        recorder = EventRecorder(make_client(kubeconfig), "node-1")
        recorder.record(NodeEvent("Reason", "Action", "A problem."))

        def is_delivered() -> bool:
            recorder.step(lambda _: True, lambda: 1)
            return bool(server.events)

        until(is_delivered)


def kubeconfig_for(server: FakeAPIServer, ca_bundle: Path, path: Path) -> Path:
    """Write a kubeconfig for ``server`` that trusts the given CA bundle, and return its path."""
    config = yaml.safe_load(write_kubeconfig(path, server, token="abc").read_text())  # noqa: S106
    config["clusters"][0]["cluster"]["certificate-authority"] = str(ca_bundle)
    path.write_text(yaml.safe_dump(config))
    return path
