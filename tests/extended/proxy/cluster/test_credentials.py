"""Tests for loading the agent's API credentials, and for reloading them after they are rotated."""

import base64
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

from agent.proxy.cluster import exec_plugin
from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.client import make_client
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import SourceError
from tests.extended.proxy.cluster.api_client import FAST, RecordingObserver, Sink
from tests.support.fakes import certificates
from tests.support.fakes.apiserver import FakeAPIServer
from tests.support.fakes.certificates import Certificate
from tests.support.kubeconfig import single_context
from tests.support.objects import service


@pytest.fixture(name="ca", scope="module")
def _ca() -> Certificate:
    """The CA that signs both the server and the client certificates."""
    return certificates.make_ca()


@pytest.fixture(name="server")
def _server(ca: Certificate, tmp_path: Path) -> Iterator[FakeAPIServer]:
    """An HTTPS API server that requires a client certificate for the user "one".

    Tests revoke that user's access by setting ``server.user`` to another name.
    """
    directory = tmp_path / "server"
    certificates.write(directory, ca, certificates.make_server(ca))
    with FakeAPIServer(tls=(directory / "leaf.pem", directory / "leaf.key")) as server:
        server.require_client_certificate(directory / "ca.pem", "one")
        yield server
    assert server.crashes == []


def _write_kubeconfig(directory: Path, server: FakeAPIServer, user: dict[str, Any]) -> Path:
    """Atomically write a kubeconfig with the given ``user`` entry, and return its path."""
    cluster = {"server": server.url, "certificate-authority": "server/ca.pem"}
    config = single_context(cluster=cluster, user=user)
    (directory / "next").write_text(yaml.safe_dump(config))
    return (directory / "next").rename(directory / "kubeconfig")


def _user_with_files(directory: Path, client: Certificate) -> dict[str, Any]:
    """Write the certificate and key to files, and return a kubeconfig user that refers to them."""
    (directory / "client.pem").write_bytes(client.pem)
    (directory / "client.key").write_bytes(client.key_pem)
    return {"client-certificate": "client.pem", "client-key": "client.key"}


def _user_with_inline_data(_directory: Path, client: Certificate) -> dict[str, Any]:
    """Return a kubeconfig user that embeds the certificate and key as base64."""
    return {
        "client-certificate-data": base64.b64encode(client.pem).decode(),
        "client-key-data": base64.b64encode(client.key_pem).decode(),
    }


def _user_with_plugin(directory: Path, client: Certificate) -> dict[str, Any]:
    """Return a kubeconfig user whose exec plugin prints the certificate and key.

    The plugin's output is stored in ``credential.json`` in ``directory``, where tests can edit it.
    """
    version = "client.authentication.k8s.io/v1"
    status = {
        "clientCertificateData": client.pem.decode(),
        "clientKeyData": client.key_pem.decode(),
    }
    credential = {"apiVersion": version, "kind": "ExecCredential", "status": status}
    (directory / "credential.json").write_text(json.dumps(credential))
    script = f"print(open({str(directory / 'credential.json')!r}).read())"
    return {
        "exec": {
            "apiVersion": version,
            "command": sys.executable,
            "args": ["-c", script],
            "interactiveMode": "Never",
        }
    }


@pytest.mark.parametrize("make_user", [_user_with_files, _user_with_inline_data, _user_with_plugin])
def test_rotated_client_certificate_is_picked_up(
    server: FakeAPIServer,
    ca: Certificate,
    tmp_path: Path,
    make_user: Callable[[Path, Certificate], dict[str, Any]],
) -> None:
    """Once the server rejects the old certificate, the agent loads the new one without a restart.

    This works whether the certificate comes from a file, the kubeconfig itself or an exec plugin.
    """

    def write(name: str) -> Path:
        user = make_user(tmp_path, certificates.make_client(name, ca))
        return _write_kubeconfig(tmp_path, server, user)

    source = ApiSource(make_client(str(write("one"))), node_name="here", settings=FAST)
    sink = Sink()
    source.start(sink.put)
    sink.wait_listed()
    write("two")
    server.user = "two"
    server.put(service("late", "10.96.0.1"))
    server.cut()
    sink.wait(lambda: sink.names() == {"late"})
    source.stop()


def test_hung_exec_plugin_is_killed(
    server: FakeAPIServer,
    ca: Certificate,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    logs: list[Any],
) -> None:
    """The watches continue with the old credentials, and a warning names the plugin.

    The plugin's child processes are killed too.
    """
    user = _user_with_plugin(tmp_path, certificates.make_client("one", ca))
    source = ApiSource(
        make_client(str(_write_kubeconfig(tmp_path, server, user))),
        node_name="here",
        settings=FAST,
    )
    sink = Sink()
    source.start(sink.put)
    sink.wait_listed()
    monkeypatch.setattr(exec_plugin, "PLUGIN_TIMEOUT_SECONDS", 0.5)
    child = tmp_path / "child"
    hung = {"command": "sh", "args": ["-c", f"sleep 60 & echo $! >> {child}; wait"]}
    _write_kubeconfig(tmp_path, server, user | {"exec": user["exec"] | hung})
    server.user = "two"
    server.put(service("late", "10.96.0.1"))
    server.cut()
    sink.wait(lambda: any("exec plugin" in entry.get("error", "") for entry in logs))
    server.user = "one"
    sink.wait(lambda: sink.names() == {"late"})
    source.stop()
    # Other watches may still be waiting to reload the credentials. Don't let them hang too.
    _write_kubeconfig(tmp_path, server, user)

    (warning, *_) = [entry for entry in logs if "exec plugin" in entry.get("error", "")]
    assert warning["event"] == "cannot read credentials, using the old ones"
    assert "the exec plugin 'sh' failed: it did not finish within 0.5 s" in warning["error"]
    command = Path("/proc", child.read_text().split()[0], "cmdline")
    assert not command.exists() or command.read_text() == ""  # a zombie's cmdline is empty


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("import sys; sys.exit('log in first')", "exited with status 1: log in first"),
        ("print('hello')", "Expecting value"),
        ("print('{}')", "its output is missing 'status'"),
        ("print('{\"status\": {}}')", "its output is missing 'clientCertificateData'"),
    ],
)
def test_failing_exec_plugin_is_an_error(
    server: FakeAPIServer, ca: Certificate, tmp_path: Path, script: str, message: str
) -> None:
    """The error names the plugin, and quotes its stderr or says what is wrong with its output."""
    user = _user_with_plugin(tmp_path, certificates.make_client("one", ca))
    user["exec"]["args"] = ["-c", script]

    with pytest.raises(SourceError, match=f"the exec plugin '.*python.*' failed: .*{message}"):
        make_client(str(_write_kubeconfig(tmp_path, server, user)))


def test_exec_plugin_receives_its_environment_and_cluster_info(
    server: FakeAPIServer, tmp_path: Path
) -> None:
    """The plugin builds its token from its inputs, so the request succeeds only if all are right.

    The inputs are a variable from ``env``, the server URL in KUBERNETES_EXEC_INFO, and the working
    directory, which must be the one that contains the kubeconfig.
    """
    script = (
        "import json, os; info = json.loads(os.environ['KUBERNETES_EXEC_INFO']);"
        "token = os.environ['PREFIX'] + info['spec']['cluster']['server'] + os.getcwd();"
        "print(json.dumps({'status': {'token': token}}))"
    )
    plugin = {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": sys.executable,
        "args": ["-c", script],
        "env": [{"name": "PREFIX", "value": "token-for-"}],
        "provideClusterInfo": True,
    }
    server.user, server.token = None, f"token-for-{server.url}{tmp_path}"
    client = make_client(str(_write_kubeconfig(tmp_path, server, {"exec": plugin})))

    with client.list(Kind.SERVICE, (2, 2)) as response:
        assert response.status == 200


@pytest.mark.parametrize("make_user", [_user_with_files, _user_with_inline_data])
def test_an_encrypted_key_is_an_error(
    server: FakeAPIServer,
    ca: Certificate,
    tmp_path: Path,
    make_user: Callable[[Path, Certificate], dict[str, Any]],
) -> None:
    """OpenSSL must not prompt for a passphrase. The error says which key to decrypt, and how."""
    client = certificates.make_client("one", ca)
    command = ["openssl", "pkey", "-aes256", "-passout", "pass:secret"]
    done = subprocess.run(command, input=client.key_pem, capture_output=True, check=True)
    encrypted: Any = SimpleNamespace(pem=client.pem, key_pem=done.stdout)
    name = tmp_path / "client.key" if make_user is _user_with_files else "client-key-data"

    with pytest.raises(SourceError, match=f"key {name} is encrypted.*openssl pkey"):
        make_client(str(_write_kubeconfig(tmp_path, server, make_user(tmp_path, encrypted))))


def test_a_replaced_kubeconfig_may_switch_from_certificate_to_token(
    server: FakeAPIServer, ca: Certificate, tmp_path: Path
) -> None:
    user = _user_with_inline_data(tmp_path, certificates.make_client("one", ca))
    client = make_client(str(_write_kubeconfig(tmp_path, server, user)))
    with client.list(Kind.SERVICE, (2, 2)):
        pass
    _write_kubeconfig(tmp_path, server, {"token": "new"})
    server.user, server.token = None, "new"

    with client.list(Kind.SERVICE, (2, 2)) as response:
        assert response.status == 200


def test_empty_kubeconfig_field_is_treated_as_absent(
    server: FakeAPIServer, ca: Certificate, tmp_path: Path
) -> None:
    """Some tools write an empty ``*-data`` field alongside the field that holds the file path."""
    user = _user_with_files(tmp_path, certificates.make_client("one", ca))
    path = _write_kubeconfig(tmp_path, server, user | {"client-certificate-data": ""})
    path.write_text(
        path.read_text().replace("server:", "certificate-authority-data: ''\n    server:")
    )

    with make_client(str(path)).list(Kind.SERVICE, (2, 2)) as response:
        assert response.status == 200


def test_requests_use_both_certificate_and_token_from_an_exec_plugin(
    server: FakeAPIServer, ca: Certificate, tmp_path: Path
) -> None:
    user = _user_with_plugin(tmp_path, certificates.make_client("one", ca))
    credential = json.loads((tmp_path / "credential.json").read_text())
    credential["status"]["token"] = "secret"  # noqa: S105
    (tmp_path / "credential.json").write_text(json.dumps(credential))
    server.token = "secret"  # noqa: S105
    client = make_client(str(_write_kubeconfig(tmp_path, server, user)))

    with client.list(Kind.SERVICE, (2, 2)) as response:
        assert response.status == 200


def test_rotated_ca_is_trusted(server: FakeAPIServer, ca: Certificate, tmp_path: Path) -> None:
    """An existing client reloads the CA bundle after the API server switches to a new CA."""
    user = _user_with_inline_data(tmp_path, certificates.make_client("one", ca))
    client = make_client(str(_write_kubeconfig(tmp_path, server, user)))
    new = certificates.make_ca("new")
    certificates.write(tmp_path / "new", new, certificates.make_server(new))
    server.change_certificate(tmp_path / "new/leaf.pem", tmp_path / "new/leaf.key")
    (tmp_path / "server/ca.pem").write_bytes(new.pem)

    with client.list(Kind.SERVICE, (2, 2)) as response:
        assert response.status == 200


def test_embedded_keys_do_not_stay_on_disk(
    server: FakeAPIServer,
    ca: Certificate,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A key embedded in the kubeconfig is loaded via a temporary file, which must be deleted."""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    user = _user_with_inline_data(tmp_path, certificates.make_client("one", ca))
    make_client(str(_write_kubeconfig(tmp_path, server, user)))

    assert list(temporary.iterdir()) == []


def test_rejected_credentials_are_logged_as_errors(
    server: FakeAPIServer, ca: Certificate, tmp_path: Path, logs: list[Any]
) -> None:
    """The agent keeps retrying after a 401, and recovers once its credentials are accepted."""
    user = _user_with_inline_data(tmp_path, certificates.make_client("one", ca))
    client = make_client(str(_write_kubeconfig(tmp_path, server, user)))
    observer = RecordingObserver()
    source = ApiSource(client, node_name="here", settings=FAST, observer=observer)
    sink = Sink()
    source.start(sink.put)
    sink.wait_listed()
    server.user = "two"
    server.cut()
    sink.wait(lambda: sum(code == "401" for _, _, code in observer.requests) > 8)
    server.user = "one"
    server.put(service("late", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"late"})
    source.stop()
    denied = [entry["log_level"] for entry in logs if "Unauthorized" in entry.get("error", "")]

    assert set(denied) == {"error"}


@pytest.mark.parametrize(
    ("cluster", "api_server", "is_sent"),
    [
        ({"server": "http://192.0.2.1"}, "", False),
        ({"server": "HTTP://127.example"}, "", False),
        ({"server": "https://192.0.2.1"}, "HTTP://192.0.2.1", False),
        ({"server": "http://127.0.0.1", "proxy-url": "http://192.0.2.1"}, "", False),
        ({"server": "http://192.0.2.1"}, "https://192.0.2.1", True),
        ({"server": "http://localhost:8001"}, "", True),
        ({"server": "http://[::1]:8001"}, "", True),
    ],
)
@pytest.mark.parametrize("user", [{"token": "secret"}, {"tokenFile": "token"}, {"username": "me"}])
def test_credentials_never_leave_the_node_unencrypted(tmp_path, user, cluster, api_server, is_sent):
    (tmp_path / "token").write_text("secret")
    kubeconfig = tmp_path / "kubeconfig"
    kubeconfig.write_text(yaml.safe_dump(single_context(cluster=cluster, user=user)))
    client = make_client(str(kubeconfig), api_server=api_server)

    assert ("Authorization" in dict(client.headers())) is is_sent


def test_the_service_account_token_is_not_sent_over_http(tmp_path):
    (tmp_path / "token").write_text("secret")
    client = make_client("", api_server="http://192.0.2.1", service_account=tmp_path)

    assert "Authorization" not in dict(client.headers())
