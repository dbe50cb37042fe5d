"""Test that the ``kubectl onenth`` plugin connects to a cluster the same way that kubectl does.

This covers CAs, proxies, impersonation and exec credential plugins. Most tests run against both the
onenth plugin and the real kubectl, which confirms that the expected behavior is kubectl's.
"""

import json
import os
import pty
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent.errors import InspectionError
from kubectl_onenth.api.cluster_client import ClusterClient
from kubectl_onenth.api.kubeconfig import load_context
from tests.support import programs
from tests.support.fakes.proxies import FakeProxy
from tests.support.kubectl_onenth.exec_cluster import TOKEN, ExecCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.wait import DEADLINE

KUBECTL = ("kubectl", "get", "--raw=/api/v1/nodes")
PLUGIN = (sys.executable, "-m", "kubectl_onenth", "verify")
both_programs = pytest.mark.parametrize("program", [KUBECTL, PLUGIN], ids=["kubectl", "plugin"])
#: An exec credential plugin. In interactive mode, it reads the token from the terminal. Otherwise
#: it tries stdin and falls back to the file ``token``. Each run adds a line to the file ``runs``.
LOGIN = """#!/bin/sh
echo run >> runs
echo "Open https://login.example" >&2
case "$KUBERNETES_EXEC_INFO" in
  *'"interactive":'*true*) read -r token < /dev/tty ;;
  *) read -r token || token=$(cat token) ;;
esac
echo '{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential",'
echo '"status": {"token": "'"$token"'"}}'
"""


@pytest.fixture(autouse=True)
def _chdir_to_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_kubeconfig(
    cluster: ExecCluster, directory: Path, user: dict[str, Any] | None = None, **server: str
) -> str:
    """Write a modified copy of the cluster's kubeconfig to ``directory``, and return its path.

    ``user`` replaces the credentials, and defaults to a valid token. ``server`` sets fields of the
    cluster entry, with underscores for hyphens (``proxy_url`` sets ``proxy-url``).
    """
    config = yaml.safe_load(cluster.kubeconfig.read_text("utf-8"))
    config["clusters"][0]["cluster"] |= {key.replace("_", "-"): server[key] for key in server}
    config["users"][0]["user"] = user or {"token": TOKEN}
    (directory / "config").write_text(json.dumps(config), "utf-8")
    return str(directory / "config")


def login_kubeconfig(
    cluster: ExecCluster, directory: Path, token: str = TOKEN, **fields: str
) -> str:
    """Write a kubeconfig that gets credentials from the ``LOGIN`` script, and return its path.

    The kubeconfig and the script go in ``directory/kube``, so the exec command ``./login`` is only
    found if it is resolved relative to the kubeconfig. Given no input, the script returns
    ``token``. ``fields`` override the kubeconfig's ``exec`` settings.
    """
    (directory / "token").write_text(token, "utf-8")
    (directory / "kube").mkdir()
    (directory / "kube/login").write_text(LOGIN, "utf-8")
    (directory / "kube/login").chmod(0o755)
    version = "client.authentication.k8s.io/v1"
    plugin = {"apiVersion": version, "command": "./login", "interactiveMode": "IfAvailable"}
    return write_kubeconfig(cluster, directory / "kube", {"exec": plugin | fields})


def succeeds(cluster: ExecCluster, program: tuple[str, ...], kubeconfig: str, **env: str) -> bool:
    """Return whether ``program`` exits with 0. For speed, the onenth plugin runs in-process."""
    if program == PLUGIN:
        return kubectl_onenth(cluster, "verify", KUBECONFIG=kubeconfig, **env).exit_code == 0
    return run(program, kubeconfig, **env).returncode == 0


def run(
    program: tuple[str, ...], kubeconfig: str, typed: str | None = None, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run ``program`` in a subprocess, with ``variables`` added to its environment.

    If ``typed`` is given, stdin is a controlling terminal on which the user has entered that line.
    Otherwise, stdin is ``/dev/null``.
    """
    keyboard, terminal = pty.openpty()
    argv = [programs.require(program[0]), *program[1:]]
    try:
        os.write(keyboard, f"{typed}\n".encode())
        return subprocess.run(
            argv if typed is None else ["setsid", "--ctty", "--wait", *argv],
            env=os.environ | {"KUBECONFIG": kubeconfig} | variables,
            stdin=subprocess.DEVNULL if typed is None else terminal,
            capture_output=True,
            text=True,
            timeout=6 * DEADLINE,
            check=False,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)


@both_programs
def test_intermediate_ca_is_trusted_without_its_root(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    ca_file = tmp_path / "intermediate.pem"
    ca_file.write_bytes(cluster.intermediate.pem)
    kubeconfig = write_kubeconfig(cluster, tmp_path, certificate_authority=ca_file.name)

    assert succeeds(cluster, program, kubeconfig)


@both_programs
@pytest.mark.parametrize(
    ("scheme", "login"),
    [("http", b"Basic bWU6cEA="), ("https", b"Basic bWU6cEA="), ("socks5", b"me:p@")],
)
def test_each_kind_of_proxy_is_used_with_its_credentials(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...], scheme: str, login: bytes
) -> None:
    """The server's name doesn't resolve, so the server is only reachable through the proxy.

    NO_PROXY lists the server, but doesn't apply to a kubeconfig's ``proxy-url``.
    """
    with FakeProxy(cluster.url, cluster.tls if scheme == "https" else None) as proxy:
        kubeconfig = write_kubeconfig(
            cluster,
            tmp_path,
            server="https://api.invalid",
            tls_server_name="127.0.0.1",
            proxy_url=f"{scheme}://me:p%40@127.0.0.1:{proxy.port}",
        )

        assert succeeds(cluster, program, kubeconfig, NO_PROXY="api.invalid")
    assert (set(proxy.asked), set(proxy.logins)) == ({"api.invalid:443"}, {login})


@pytest.mark.parametrize(("scheme", "port"), [("http", 80), ("https", 443), ("socks5", 1080)])
def test_proxy_port_defaults_to_the_standard_port_for_its_scheme(
    cluster: ExecCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str, port: int
) -> None:
    """The defaults come from Go's net/http. A fake resolver records the port and then fails."""
    addresses = []

    def resolve(host: str, number: int | None, *_: object) -> None:
        addresses.append((host, number))
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    kubeconfig = write_kubeconfig(cluster, tmp_path, proxy_url=f"{scheme}://proxy.invalid")
    client = ClusterClient(load_context(kubeconfig, ""), DEADLINE, pytest.fail)

    for request in (client.nodes, client.connect):
        with pytest.raises(InspectionError, match=r"through the proxy proxy\.invalid"):
            request()
    assert addresses == [("proxy.invalid", port)] * 2


@both_programs
def test_every_request_has_the_impersonation_headers(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    """The API server doesn't split header values at commas, so each value needs its own header."""
    user = {"token": TOKEN, "as": "jane", "as-uid": "7", "as-groups": ["dev", "ops"]}
    extra = {"as-user-extra": {"example.com/team": ["a", "b"]}}

    assert succeeds(cluster, program, write_kubeconfig(cluster, tmp_path, user | extra))
    assert set(cluster.impersonations) == {
        (
            ("impersonate-extra-example.com%2fteam", "a"),
            ("impersonate-extra-example.com%2fteam", "b"),
            ("impersonate-group", "dev"),
            ("impersonate-group", "ops"),
            ("impersonate-uid", "7"),
            ("impersonate-user", "jane"),
        )
    }


@both_programs
def test_paths_are_relative_to_the_kubeconfig_that_contains_them(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    """KUBECONFIG lists an empty file and two files that define the same user.

    The definition in ``first/config`` wins, so its ``tokenFile`` must resolve to ``first/token``.
    """
    (tmp_path / "first").mkdir()
    (tmp_path / "first/token").write_text(TOKEN, "utf-8")
    users = {"users": [{"name": "default", "user": {"tokenFile": "token"}}]}
    (tmp_path / "first/config").write_text(yaml.safe_dump(users), "utf-8")
    (tmp_path / "empty").touch()
    files = ("empty", "first/config", write_kubeconfig(cluster, tmp_path, {"token": "wrong"}))

    assert succeeds(cluster, program, os.pathsep.join(files))


@both_programs
def test_credential_plugin_prompts_the_user_once(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    """The token file is wrong, so the command only succeeds with the token that the user types.

    Prompting must work even though stdout is not a terminal.
    """
    result = run(program, login_kubeconfig(cluster, tmp_path, "wrong"), typed=TOKEN)

    assert (result.returncode, result.stderr) == (0, "Open https://login.example\n")
    assert (tmp_path / "runs").read_text("utf-8") == "run\n"


@both_programs
@pytest.mark.parametrize(("mode", "typed"), [("Never", "wrong"), ("IfAvailable", None)])
def test_noninteractive_credential_plugin_still_shows_its_messages(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...], mode: str, typed: str | None
) -> None:
    result = run(program, login_kubeconfig(cluster, tmp_path, interactiveMode=mode), typed)

    assert (result.returncode, result.stderr) == (0, "Open https://login.example\n")


@both_programs
def test_credential_plugin_that_needs_a_terminal_is_not_run_without_one(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    assert not succeeds(
        cluster, program, login_kubeconfig(cluster, tmp_path, interactiveMode="Always")
    )
    assert not (tmp_path / "runs").exists()


@both_programs
def test_static_token_takes_precedence_over_the_credential_plugin(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    version = "client.authentication.k8s.io/v1beta1"
    user = {"token": TOKEN, "exec": {"apiVersion": version, "command": "false"}}

    assert succeeds(cluster, program, write_kubeconfig(cluster, tmp_path, user))


def test_credential_plugin_is_not_rerun_if_a_fresh_token_is_rejected(
    cluster: ExecCluster, tmp_path: Path
) -> None:
    result = kubectl_onenth(
        cluster, "verify", KUBECONFIG=login_kubeconfig(cluster, tmp_path, "wrong")
    )

    assert "Log in again" in " ".join(result.stderr.split())
    assert (tmp_path / "runs").read_text("utf-8") == "run\n"


def test_credential_plugin_is_rerun_when_its_token_expires(
    cluster: ExecCluster, tmp_path: Path
) -> None:
    """``kubectl onenth top`` can outlive a token. Both list and exec requests need the new one."""
    client = ClusterClient(
        load_context(login_kubeconfig(cluster, tmp_path), ""), DEADLINE, pytest.fail
    )
    client.nodes()
    cluster.token = "new"  # noqa: S105
    (tmp_path / "token").write_text("new", "utf-8")

    assert len(client.nodes()) == 2
    assert ("Authorization", "Bearer new") in client.headers()


@pytest.mark.parametrize(
    ("hint", "remedy"),
    [("", "Install it, or add its directory to PATH."), ("Use brew.", "Use brew.")],
)
def test_missing_credential_plugin_is_an_error_with_a_suggested_fix(
    cluster: ExecCluster, tmp_path: Path, hint: str, remedy: str
) -> None:
    kubeconfig = login_kubeconfig(cluster, tmp_path, command="absent-login", installHint=hint)

    assert " ".join(kubectl_onenth(cluster, "verify", KUBECONFIG=kubeconfig).stderr.split()) == (
        "Error: cannot log in: the exec plugin 'absent-login' failed: it is not installed. "
        + remedy
    )


@both_programs
def test_token_is_not_sent_to_a_server_without_tls(
    cluster: ExecCluster, tmp_path: Path, program: tuple[str, ...]
) -> None:
    """A plain HTTP server captures one request, then closes the connection without responding."""
    programs.require(program[0])  # skip now if it's missing; a worker thread can't skip the test
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        client = pool.submit(
            succeeds, cluster, program, write_kubeconfig(cluster, tmp_path, server=url)
        )
        server.settimeout(6 * DEADLINE)
        with server.accept()[0] as connection, connection.makefile("rb") as stream:
            request = b"".join(iter(stream.readline, b"\r\n"))
            server.close()

    assert not client.result()
    assert request.startswith(b"GET /api")
    assert TOKEN.encode() not in request
