"""Compare how kubectl, the plugin and the agent read unusual kubeconfigs."""

import base64
import codecs
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from agent.errors import InspectionError
from agent.proxy.cluster.client import Client, make_client
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ApiError, SourceError
from kubectl_onenth.api.cluster_client import ClusterClient
from kubectl_onenth.api.kubeconfig import load_context
from tests.support import programs
from tests.support.fakes import certificates
from tests.support.fakes.apiserver import FakeAPIServer
from tests.support.wait import DEADLINE


def _jwt(expires: int) -> str:
    parts = (json.dumps(part).encode() for part in ({"alg": "none"}, {"exp": expires}, "signature"))
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in parts)


VALID, EXPIRED = _jwt(2**32), _jwt(1)
PLAIN = """\
apiVersion: v1
kind: Config
current-context: x
contexts:
- name: x
  context: {cluster: c, user: u}
clusters:
- name: c
  cluster:
    server: URL
    certificate-authority: ca.pem
users:
- name: u
  user:
    token: TOKEN
"""
AS_JSON = json.dumps(yaml.safe_load(PLAIN), indent="\t")
CA = "certificate-authority: ca.pem"
USER = "token: TOKEN"
OIDC = "auth-provider: {name: oidc, config: {idp-issuer-url: URL, client-id: a, id-token: TOKEN}}"
EXEC = (
    "exec: {apiVersion: client.authentication.k8s.io/v1, interactiveMode: Never, command: ./login,"
    " args: null, env: [{name: A, value: ''}, {name: B}], provideClusterInfo: true}"
)


def edited(*pairs: str) -> str:
    """Return ``PLAIN`` after replacing the first string with the second, and so on."""
    text = PLAIN
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in text
        text = text.replace(old, new)
    return text


NO_CURRENT = ("current-context: x\n", "")
UNNAMED = (*NO_CURRENT, "- name: c\n ", "-", "- name: u\n ", "-")
ACCEPTED = {
    "plain": PLAIN,
    "no kind": edited("apiVersion: v1\nkind: Config\n", ""),
    "unnamed context": edited(*NO_CURRENT, "- name: x\n ", "-"),
    "empty names": edited(": x\n", ': ""\n'),
    "null names": edited(": x\n", ": null\n"),
    "nothing named": edited(*UNNAMED, "name: x\n  context: {cluster: c, user: u}", "context: {}"),
    "no contexts": edited(*UNNAMED, "\n- name: x\n  context: {cluster: c, user: u}", " null"),
    "other entries": edited("users:\n", "users:\n- {name: a, user: null}\n- name: b\n- user: {}\n"),
    "null entry": edited("users:\n", "users:\n- null\n"),
    "broken other entry": edited("users:\n", "users:\n- {name: a, user: {tokenFile: absent}}\n"),
    "null fields": edited(USER, f"{USER}\n    exec:\n    auth-provider:\n    as-groups:")
    + "preferences:\nextensions:\n",
    "empty fields": edited(CA, f"{CA}\n    certificate-authority-data: ''\n    proxy-url: ''"),
    "unknown fields": edited(CA, f"{CA}\n    color: red") + "color: 7\n",
    "extensions": edited("user: u}", "user: u, extensions: [{name: a, extension: {b: 1}}]}"),
    "repeated key": edited(USER, f"token: wrong\n    {USER}"),
    "anchors": "base: &base {token: TOKEN}\n" + edited(f"    {USER}", "    <<: *base"),
    "name like a time": edited(": x\n", ": 12:34\n"),
    "name like a date": edited(": x\n", ": 2026-01-02\n"),
    "two documents": f"---\n{PLAIN}---\nkind: Other\n",
    "CRLF": PLAIN.replace("\n", "\r\n"),
    "BOM": f"\ufeff{PLAIN}",
    "UTF-16": PLAIN,
    "JSON": AS_JSON,
    "JSON with BOM": f"\ufeff{AS_JSON}",
    "trailing slash": edited("URL", "URL/"),
    "embedded CA": edited(CA, "certificate-authority-data: CA_DATA"),
    "insecure": edited(CA, "insecure-skip-tls-verify: true"),
    "insecure as y": edited(CA, "insecure-skip-tls-verify: y"),
    "not insecure": edited(CA, f"{CA}\n    insecure-skip-tls-verify: false"),
    "not insecure as n": edited(CA, f"{CA}\n    insecure-skip-tls-verify: n"),
    "CA under the user": edited(USER, f"{USER}\n    certificate-authority-data: AAAA"),
    "certificate under the cluster": edited(CA, f"{CA}\n    client-certificate: absent"),
    "token file": edited(USER, "tokenFile: token"),
    "token file wins": edited(USER, "token: wrong\n    tokenFile: token"),
    "key without certificate": edited(USER, f"{USER}\n    client-key: absent"),
    "oidc": edited(USER, OIDC),
    "token wins over oidc": edited(USER, f"{USER}\n    {OIDC.replace('TOKEN', 'wrong')}"),
    "exec": edited(USER, EXEC),
}
REJECTED = {
    "no current context": edited(*NO_CURRENT),
    "unknown cluster": edited("cluster: c,", "cluster: d,"),
    "duplicate names": edited("users:\n", "users:\n- {name: u, user: {token: TOKEN}}\n"),
    "untrusted": edited(CA, "color: red"),
    "untrusted, not insecure": edited(CA, "insecure-skip-tls-verify: false"),
    "untrusted, insecure as n": edited(CA, "insecure-skip-tls-verify: n"),
    "untrusted, null insecure": edited(CA, "insecure-skip-tls-verify: null"),
    "untrusted, quoted false": edited(CA, 'insecure-skip-tls-verify: "false"'),
    "untrusted, quoted y": edited(CA, "insecure-skip-tls-verify: 'y'"),
    "untrusted, CA under the user": edited(CA, "color: red", USER, f"{USER}\n    {CA}"),
    "insecure with a CA": edited(CA, f"{CA}\n    insecure-skip-tls-verify: true"),
    "insecure with an embedded CA": edited(
        CA, "certificate-authority-data: CA_DATA\n    insecure-skip-tls-verify: true"
    ),
    "wrong server name": edited(CA, f"{CA}\n    tls-server-name: other.example"),
}


@pytest.fixture(name="directory", scope="module")
def _directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the certificates, token file and exec plugin that kubeconfigs refer to."""
    directory = tmp_path_factory.mktemp("shapes") / "files"
    ca = certificates.make_ca()
    certificates.write(directory, ca, certificates.make_server(ca))
    (directory / "token").write_text(f"{VALID}\n")
    version = "client.authentication.k8s.io/v1"
    output = {"apiVersion": version, "kind": "ExecCredential", "status": {"token": VALID}}
    (directory / "login").write_text(f"#!/bin/sh\necho '{json.dumps(output)}'\n")
    (directory / "login").chmod(0o755)
    return directory


@pytest.fixture(name="server", scope="module")
def _server(directory: Path) -> Iterator[FakeAPIServer]:
    with FakeAPIServer(tls=(directory / "leaf.pem", directory / "leaf.key")) as server:
        server.token = VALID
        yield server


def write(directory: Path, server: FakeAPIServer, text: str, encoding: str = "utf-8") -> str:
    ca_data = base64.b64encode((directory / "ca.pem").read_bytes()).decode()
    text = text.replace("URL", server.url).replace("TOKEN", VALID).replace("CA_DATA", ca_data)
    (directory / "config").write_bytes(codecs.encode(text, encoding))
    return str(directory / "config")


def plugin_client(path: str) -> ClusterClient:
    return ClusterClient(load_context(path, "", can_prompt=False), DEADLINE, pytest.fail)


def can_list(connect: Callable[[str], Client], path: str) -> bool:
    try:
        with connect(path).list(Kind.SERVICE, (DEADLINE, DEADLINE)):
            return True
    except ApiError, SourceError, InspectionError:
        return False


@pytest.mark.parametrize("shape", [*ACCEPTED, *REJECTED])
def test_a_kubeconfig_works_exactly_if_it_works_with_kubectl(
    directory: Path, server: FakeAPIServer, shape: str
) -> None:
    encoding = "utf-16" if shape == "UTF-16" else "utf-8"
    path = write(directory, server, (ACCEPTED | REJECTED)[shape], encoding)
    argv = [programs.require("kubectl"), f"--kubeconfig={path}", "get", "--raw=/api/v1/services"]
    # Without a server, kubectl would fall back to localhost:8080.
    variables = {"HOME": str(directory), "KUBERNETES_MASTER": server.url}
    done = subprocess.run(argv, env=variables, input=b"", capture_output=True, check=False)

    results = [done.returncode == 0, can_list(plugin_client, path), can_list(make_client, path)]
    assert results == [shape in ACCEPTED] * 3, done.stderr


def test_a_websocket_is_not_opened_to_an_untrusted_server(
    directory: Path, server: FakeAPIServer
) -> None:
    client = plugin_client(write(directory, server, REJECTED["untrusted"]))

    with pytest.raises(InspectionError, match="certificate was rejected"):
        client.connect()


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_untrusted_https_proxy_is_not_used(
    directory: Path, server: FakeAPIServer, scheme: str
) -> None:
    text = edited("URL", f"{scheme}://api.invalid", CA, "proxy-url: URL")
    client = plugin_client(write(directory, server, text))

    for request in (client.connect, client.nodes):
        with pytest.raises(InspectionError, match=r"certificate (was rejected|verify failed)"):
            request()


def test_an_expired_oidc_token_is_left_for_kubectl_to_refresh(
    directory: Path, server: FakeAPIServer
) -> None:
    with FakeAPIServer() as provider:
        config = {"idp-issuer-url": provider.url, "id-token": EXPIRED, "refresh-token": "once"}
        user = json.dumps({"name": "oidc", "config": config})
        path = write(directory, server, edited(USER, f"auth-provider: {user}"))

        with pytest.raises(InspectionError, match=r"401.*Run any kubectl command"):
            plugin_client(path).nodes()
        assert not can_list(make_client, path)
        assert provider.seen() == []


def test_an_auth_providers_command_is_not_run(directory: Path, server: FakeAPIServer) -> None:
    config = {"cmd-path": f"touch {directory}/ran", "access-token": VALID, "expiry": "2000-01-01"}
    user = json.dumps({"name": "gcp", "config": config})

    assert can_list(make_client, write(directory, server, edited(USER, f"auth-provider: {user}")))
    assert not (directory / "ran").exists()


def test_the_agents_kubeconfig_needs_no_server_if_api_server_is_set(
    directory: Path, server: FakeAPIServer
) -> None:
    path = write(directory, server, edited("    server: URL\n", ""))

    assert can_list(lambda path: make_client(path, api_server=server.url), path)


def test_an_empty_kubeconfig_in_a_pod_selects_the_service_account(
    directory: Path, server: FakeAPIServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, port = server.url.removeprefix("https://").split(":")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", host)
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", port)
    (directory / "ca.crt").write_bytes((directory / "ca.pem").read_bytes())
    path = write(directory, server, "apiVersion: v1\nkind: Config\n")

    assert can_list(lambda path: make_client(path, service_account=directory), path)
