"""Tests for the API client's configuration, authentication, TLS, proxy support and errors."""

import datetime as dt
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent import __version__
from agent.proxy.cluster.api_errors import StatusError, UnreachableError
from agent.proxy.cluster.client import Client, make_client
from agent.proxy.cluster.event_recorder import NodeEvent, make_event
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import SourceError
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.fakes.proxies import FakeProxy
from tests.support.paths import ROOT

_TLS = ROOT / "tests/data/tls"
_NAME = "kubernetes.default.svc"


def _list_services(client: Client) -> bytes:
    """List Services and return the raw response body."""
    with client.list(Kind.SERVICE, (2.0, 2.0)) as response:
        body: bytes = response.read()
    return body


def _auth_headers(server: FakeAPIServer) -> list[str]:
    """Return the Authorization header of each request that the server has received."""
    return [request.headers.get("authorization", "") for request in server.seen()]


@pytest.fixture(name="pod")
def _pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set up a pod's environment, and return a service account directory whose token is "one"."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "443")
    directory = tmp_path / "serviceaccount"
    directory.mkdir()
    (directory / "token").write_text("one\n")
    (directory / "ca.crt").write_bytes((_TLS / "ca.pem").read_bytes())
    return directory


@pytest.fixture(name="secure")
def _secure() -> Iterator[FakeAPIServer]:
    """An HTTPS API server whose certificate is valid only for kubernetes.default.svc."""
    tls = (_TLS / "server.pem", _TLS / "server.key")
    with FakeAPIServer(tls=tls, token="one", bookmark_seconds=0.1) as server:  # noqa: S106
        yield server
    assert server.crashes == []


def _edit_kubeconfig(path: Path, change: Callable[[dict[str, Any]], Any]) -> Path:
    """Apply ``change`` to the parsed kubeconfig at ``path``, save it, and return the path."""
    config = yaml.safe_load(path.read_text())
    change(config)
    path.write_text(yaml.safe_dump(config))
    return path


def test_requests_carry_the_token_and_the_user_agent(server: FakeAPIServer, tmp_path: Path) -> None:
    path = write_kubeconfig(tmp_path / "kubeconfig", server, token="abc")  # noqa: S106
    _list_services(make_client(str(path)))

    (request,) = server.seen()
    assert request.headers["authorization"] == "Bearer abc"
    assert request.headers["user-agent"] == f"onenth/{__version__}"


def test_kubeconfig_token_file_is_reloaded_after_rotation(
    server: FakeAPIServer, tmp_path: Path
) -> None:
    """The kubeconfig uses ``tokenFile``, as kubeadm's does. The path may be relative."""
    path = write_kubeconfig(tmp_path / "kubeconfig", server)
    _edit_kubeconfig(path, lambda config: config["users"][0]["user"].update(tokenFile="token"))
    (tmp_path / "token").write_text("one\n")
    client = make_client(str(path))
    _list_services(client)
    (tmp_path / "next").write_text("two\n")
    (tmp_path / "next").rename(tmp_path / "token")
    _list_services(client)

    assert _auth_headers(server) == ["Bearer one", "Bearer two"]


def test_the_last_token_is_used_while_the_token_file_is_missing(
    server: FakeAPIServer, pod: Path
) -> None:
    """The file may be briefly missing or empty while a mounted Secret is being updated."""
    client = make_client(api_server=server.url, service_account=pod)
    _list_services(client)
    (pod / "token").unlink()
    _list_services(client)
    (pod / "token").write_text("")
    _list_services(client)

    assert _auth_headers(server) == ["Bearer one"] * 3


def test_api_server_option_still_applies_after_a_token_refresh(
    server: FakeAPIServer, pod: Path
) -> None:
    """After reloading its token, the client must not revert to the default in-cluster URL."""
    client = make_client(api_server=server.url + "/", service_account=pod)
    _list_services(client)
    (pod / "token").write_text("second\n")
    for _ in range(3):
        _list_services(client)

    assert _auth_headers(server) == ["Bearer one", *["Bearer second"] * 3]
    assert client.url == server.url


def test_the_default_address_comes_from_the_pod_environment(pod: Path) -> None:
    """The URL is built from KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT."""
    client = make_client(service_account=pod)

    assert client.url == "https://192.0.2.1:443"


def test_ipv6_address_is_bracketed_in_the_url(pod: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In an IPv6 cluster, KUBERNETES_SERVICE_HOST holds an address without brackets."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "2001:db8::1")

    host = make_client(service_account=pod).url
    assert host == "https://[2001:db8::1]:443"


def test_api_server_option_overrides_the_kubeconfig(server: FakeAPIServer, tmp_path: Path) -> None:
    """--api-server replaces the kubeconfig's unreachable server URL, but not its token."""
    path = write_kubeconfig(tmp_path / "kubeconfig", server, token="abc")  # noqa: S106
    _edit_kubeconfig(
        path, lambda c: c["clusters"][0]["cluster"].update(server="https://192.0.2.1:6443")
    )
    client = make_client(str(path), api_server=server.url)
    for _ in range(3):
        _list_services(client)

    assert _auth_headers(server) == ["Bearer abc"] * 3


def _use_exec_plugin(config: dict[str, Any], script: Path) -> None:
    """Make the kubeconfig's user get its credentials by running the Python file ``script``."""
    config["users"][0]["user"] = {
        "exec": {
            "apiVersion": "client.authentication.k8s.io/v1",
            "command": sys.executable,
            "args": [str(script)],
            "interactiveMode": "Never",
        }
    }


def test_a_401_runs_the_exec_plugin_again(server: FakeAPIServer, tmp_path: Path) -> None:
    """The plugin's token has no expiration time, so it is cached until the server rejects it."""
    script = tmp_path / "plugin.py"
    script.write_text(
        "import pathlib, json; print(json.dumps({'kind': 'ExecCredential',"
        "'apiVersion': 'client.authentication.k8s.io/v1', 'status':"
        f"{{'token': pathlib.Path({str(tmp_path / 'token')!r}).read_text()}}}}))"
    )
    (tmp_path / "token").write_text("one")
    path = _edit_kubeconfig(
        write_kubeconfig(tmp_path / "kubeconfig", server),
        lambda config: _use_exec_plugin(config, script),
    )
    client = make_client(str(path))
    server.token = "one"  # noqa: S105
    _list_services(client)
    (tmp_path / "token").write_text("two")
    server.token = "two"  # noqa: S105
    _list_services(client)

    assert _auth_headers(server) == ["Bearer one", "Bearer one", "Bearer two"]


_SERVICE = "apiVersion: v1\nkind: Service\nmetadata: {name: a}\n"
_USERS = "\nusers: [{name: u, user: {}}]"
_CONTEXT = "current-context: x\ncontexts: [{name: x, context: {cluster: c, user: u}}]\n"
_PLUGIN = "{apiVersion: client.authentication.k8s.io/v1, command: /none, interactiveMode: Never}"
_CLUSTER = "clusters: [{name: c, cluster: {server: 'http://h'}}]\n"
#: Each case is the file's content (None for no file) and a string expected in the error.
_BAD_KUBECONFIGS = {
    "missing": (None, "No such file"),
    "empty": ("", "selects no server"),
    "syntax": ("a: ]", "line 1"),
    "no text": ("a: \x01", "invalid YAML"),
    "manifests": (f"{_SERVICE}---\n{_SERVICE}", "pass manifests with --manifests"),
    "manifest": (_SERVICE, "not a kubeconfig; pass manifests with --manifests"),
    "text": ("just text", "not a kubeconfig"),
    "no context": ("{}", "current-context"),
    "unknown context": (
        "{current-context: nope, clusters: [{}], contexts: [{name: a}, {name: b}]}",
        "no context 'nope'",
    ),
    "unknown cluster": (
        _CONTEXT + "clusters: [{name: d}]" + _USERS,
        "the context's cluster exists",
    ),
    "no list": ("{current-context: x, contexts: 7}", "is invalid"),
    "no server": (_CONTEXT + "clusters: [{name: c, cluster: {}}]" + _USERS, "no server"),
    "token of two lines": (
        _CONTEXT + _CLUSTER + 'users: [{name: u, user: {token: "a\\nb"}}]',
        "token contains a newline",
    ),
    "no plugin's name": (
        _CONTEXT + _CLUSTER + "users: [{name: u, user: {exec: {}}}]",
        "exec plugin 'None'",
    ),
    "no authority": (
        _CONTEXT + "clusters: [{name: c, cluster: {server: 'https://h', "
        "certificate-authority: no.pem}}]" + _USERS,
        "no.pem",
    ),
    "no token file": (
        _CONTEXT + _CLUSTER + "users: [{name: u, user: {tokenFile: nowhere}}]",
        "nowhere",
    ),
    "no plugin": (
        _CONTEXT + _CLUSTER + "users: [{name: u, user: {exec: " + _PLUGIN + "}}]",
        "exec plugin '/none'",
    ),
}


@pytest.mark.parametrize(
    ("text", "message"), _BAD_KUBECONFIGS.values(), ids=_BAD_KUBECONFIGS.keys()
)
def test_error_names_an_invalid_kubeconfig_and_the_reason(
    tmp_path: Path, text: str | None, message: str
) -> None:
    path = tmp_path / "kubeconfig"
    if text is not None:
        path.write_text(text)

    with pytest.raises(SourceError) as caught:
        make_client(str(path))
    assert str(path) in str(caught.value)
    assert message in str(caught.value)


_INVALID_CLUSTERS = {
    "scheme": ("server: 'ftp://192.0.2.1'", "'ftp://192.0.2.1' is not a URL"),
    "port": ("server: 'https://h:x'", "'https://h:x' is not a URL"),
    "proxy's scheme": ("server: 'https://h', proxy-url: h", "invalid proxy URL"),
    "SOCKS 4 proxy": (
        "server: 'https://h', proxy-url: 'socks4://192.0.2.1:1080'",
        "socks4 is not supported.*socks5 URL",
    ),
    "proxy's port": ("server: 'https://h', proxy-url: 'http://h:x'", "invalid proxy URL"),
}


@pytest.mark.parametrize(
    ("cluster", "message"), _INVALID_CLUSTERS.values(), ids=_INVALID_CLUSTERS.keys()
)
def test_an_invalid_url_in_a_replaced_kubeconfig_is_logged_and_ignored(
    server: FakeAPIServer, tmp_path: Path, logs: list[Any], cluster: str, message: str
) -> None:
    """An invalid URL is fatal at startup, but a running client keeps using its old URL.

    Changing the server's token causes a 401, which makes the client reload the kubeconfig.
    """
    path = write_kubeconfig(tmp_path / "kubeconfig", server, token="old")  # noqa: S106
    client = make_client(str(path))
    path.write_text(f"{_CONTEXT}clusters: [{{name: c, cluster: {{{cluster}}}}}]{_USERS}")
    server.token = "new"  # noqa: S105

    with pytest.raises(SourceError, match=message):
        make_client(str(path))
    with pytest.raises(StatusError, match="401"):
        _list_services(client)
    assert re.search(message, logs[0]["error"])


def test_missing_credentials_are_an_error(tmp_path: Path) -> None:
    """Outside a pod, the error suggests --kubeconfig. If a token is missing, it names the file."""
    with pytest.raises(SourceError, match=r"pass a kubeconfig \(--kubeconfig\)"):
        make_client()
    with pytest.raises(SourceError, match=str(tmp_path / "token")):
        make_client(api_server="https://192.0.2.1", service_account=tmp_path)


@pytest.mark.parametrize("url", ["192.0.2.1:6443", "ftp://h", "https://", "https://h:x"])
def test_an_invalid_api_server_url_is_an_error(url: str, pod: Path) -> None:
    """Anything but a valid HTTP or HTTPS URL is rejected as soon as the client is created."""
    with pytest.raises(SourceError, match="is not a URL"):
        make_client(api_server=url, service_account=pod)


def test_the_certificate_is_verified_against_the_given_name(
    secure: FakeAPIServer, pod: Path
) -> None:
    """The server's IP isn't in its certificate, so connecting requires --tls-server-name."""
    with pytest.raises(UnreachableError, match="certificate"):
        _list_services(make_client(api_server=secure.url, service_account=pod))
    client = make_client(api_server=secure.url, tls_server_name=_NAME, service_account=pod)

    assert b'"items":[]' in _list_services(client)


def test_no_request_is_sent_to_a_server_with_an_unknown_ca(
    secure: FakeAPIServer, pod: Path
) -> None:
    """The token must not leak to a server whose certificate the cluster's CA didn't sign."""
    (pod / "ca.crt").write_bytes((_TLS / "other-ca.pem").read_bytes())
    client = make_client(api_server=secure.url, tls_server_name=_NAME, service_account=pod)

    with pytest.raises(UnreachableError, match="unable to get local issuer certificate"):
        _list_services(client)
    assert secure.seen() == []


def test_a_ca_crt_without_a_valid_certificate_is_an_error(secure: FakeAPIServer, pod: Path) -> None:
    """The agent must not fall back to the system trust store."""
    (pod / "ca.crt").write_text("-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n")

    with pytest.raises(SourceError, match=r"ca\.crt contains no valid certificate"):
        _list_services(make_client(api_server=secure.url, service_account=pod))


def test_system_cas_are_trusted_without_ca_crt(
    secure: FakeAPIServer, pod: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Like Go clients, the agent still verifies the server, using the system trust store."""
    (pod / "ca.crt").unlink()
    options: dict[str, Any] = {
        "api_server": secure.url,
        "tls_server_name": _NAME,
        "service_account": pod,
    }
    monkeypatch.setenv("SSL_CERT_FILE", str(_TLS / "other-ca.pem"))
    with pytest.raises(UnreachableError, match="certificate"):
        _list_services(make_client(**options))
    monkeypatch.setenv("SSL_CERT_FILE", str(_TLS / "ca.pem"))

    assert b'"items":[]' in _list_services(make_client(**options))


def test_requests_honor_the_https_proxy_variable(
    secure: FakeAPIServer, pod: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """TLS is tunneled through the proxy, and the API server's certificate is still verified."""
    with FakeProxy(secure.url) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:p%40%C3%A4@127.0.0.1:{proxy.port}")
        for name, trusted in ((_NAME, True), ("other.example", False)):
            client = make_client(api_server=f"https://{name}", service_account=pod)
            with nullcontext() if trusted else pytest.raises(UnreachableError, match="Hostname"):
                assert b'"items":[]' in _list_services(client)

    assert b"Basic bWU6cEDDpA==" in proxy.logins  # base64 of "me:p@ä"
    assert proxy.asked[0] == f"{_NAME}:443"
    assert set(proxy.asked[1:]) == {"other.example:443"}


@pytest.fixture(name="closed_port")
def _closed_port() -> Iterator[int]:
    """A localhost port that refuses connections, and stays bound so that nothing else takes it."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def test_error_names_an_unreachable_server_and_the_reason(pod: Path, closed_port: int) -> None:
    url = f"https://127.0.0.1:{closed_port}"

    with pytest.raises(UnreachableError) as caught:
        _list_services(make_client(api_server=url, service_account=pod))

    assert str(caught.value) == f"cannot reach the API server at {url}: Connection refused"


def test_error_names_an_unreachable_proxy_without_its_credentials(
    pod: Path, closed_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", f"http://user:secret@127.0.0.1:{closed_port}")

    with pytest.raises(UnreachableError, match=r"HTTPS_PROXY.*NO_PROXY") as caught:
        _list_services(make_client(api_server=f"https://{_NAME}", service_account=pod))

    assert f"through the proxy 127.0.0.1:{closed_port}: Connection refused." in str(caught.value)


@pytest.mark.parametrize("scheme", ["socks4", "SOCKS4", "ftp"])
def test_unsupported_proxy_scheme_is_an_error_at_startup(
    pod: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    """The error says what to set instead, and doesn't reveal the proxy's password."""
    monkeypatch.setenv("HTTPS_PROXY", f"{scheme}://user:secret@192.0.2.1:1080")

    with pytest.raises(SourceError, match=r"HTTPS_PROXY.*socks5 URL.*NO_PROXY") as caught:
        make_client(service_account=pod)
    assert f"{scheme.lower()} is not supported" in str(caught.value)
    assert "secret" not in str(caught.value)


def test_redirect_is_not_followed(server: FakeAPIServer, pod: Path) -> None:
    """Following a redirect could leak the token to another address."""
    server.fail(Fault(status=307, location=f"{server.url}/api/v1/nodes"))

    with pytest.raises(StatusError, match="307"):
        _list_services(make_client(api_server=server.url, service_account=pod))
    assert len(server.seen()) == 1


def test_large_error_response_is_truncated(server: FakeAPIServer, pod: Path) -> None:
    """The client reads only the first 64 KiB of a 1 MB error response.

    The truncated body isn't valid JSON, so the client can't extract the ``message`` field. The
    error quotes the start of the raw body instead.
    """
    body = b'{"message":"' + b"x" * 1_000_000 + b'"}'
    server.fail(Fault(status=500, body=body))

    with pytest.raises(StatusError) as caught:
        _list_services(make_client(api_server=server.url, service_account=pod))
    assert str(caught.value) == f"500 Internal Server Error: {body[:200]!r}"


def test_event_arrives_unchanged(server: FakeAPIServer, pod: Path) -> None:
    """A posted Event's ``eventTime`` keeps the six decimal places that the API server requires.

    The official Kubernetes client's model classes would drop the ``.000000`` used here.
    """
    now = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC)
    event = make_event(NodeEvent("Reason", "Action", "A problem."), "here", now)
    make_client(api_server=server.url, service_account=pod).create_event(event, (2, 2))

    assert server.events == [event]
    assert event["eventTime"] == "2026-01-02T03:04:05.000000Z"


#: A script that exits while a daemon thread is waiting for a response. It delays interpreter
#: shutdown by 2 s, so that the request's 1 s read timeout wakes the thread during shutdown.
_EXIT_DURING_A_REQUEST = """
import socket, sys, threading, time
from pathlib import Path
from agent.proxy.cluster.client import make_client
from agent.proxy.cluster.objects import Kind

class SlowFinalization:
    def __del__(self, sleep=time.sleep):
        sleep(2)

server = socket.create_server(("127.0.0.1", 0))
url = f"http://127.0.0.1:{server.getsockname()[1]}"
client = make_client(api_server=url, service_account=Path(sys.argv[1]))
threading.Thread(target=client.list(Kind.NODE, (30, 1)).__enter__, daemon=True).start()
connection, _ = server.accept()
connection.recv(1)
slow = SlowFinalization()
"""


def test_exit_during_a_request_does_not_abort(pod: Path) -> None:
    """The process exits cleanly even if a daemon thread is in the middle of a request.

    If such a thread wakes up during interpreter shutdown, Python ends it with ``pthread_exit``.
    That aborts the process if pydantic's native code is on the thread's stack. This is a risk
    because the official Kubernetes client uses pydantic.
    """
    command = [sys.executable, "-c", _EXIT_DURING_A_REQUEST, str(pod)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr


def test_error_omits_the_password_in_a_kubeconfigs_server(tmp_path: Path, closed_port: int) -> None:
    server = f"https://me:secret@127.0.0.1:{closed_port}"
    path = tmp_path / "kubeconfig"
    path.write_text(
        "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]\n"
        f"clusters: [{{name: a, cluster: {{server: '{server}'}}}}]\n"
    )

    with pytest.raises(UnreachableError, match=f"at https://127.0.0.1:{closed_port}: "):
        _list_services(make_client(str(path)))
