"""Load the API server's URL and credentials from a kubeconfig or the pod's service account.

Kubeconfigs are loaded by the official ``kubernetes`` client, with four changes:

- A token file is reread before each request, because the kubelet rotates the token every hour.
- Exec plugins are run by our ``exec_plugin`` module, which adds a timeout and reports failures.
- Impersonation fields, such as ``as``, are honored.
- Certificates are loaded into an SSL context right away, so that embedded private keys don't linger
  in temporary files.
"""

from __future__ import annotations

import contextlib
import functools
import os
import ssl
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec
import yaml
from kubernetes.client import Configuration
from kubernetes.config.kube_config import KubeConfigLoader

from agent import logs
from agent.cluster.exec_plugin import run_plugin
from agent.cluster.manifest_parser import KubernetesLoader
from agent.cluster.source import SourceError
from agent.cluster.tls import client_context

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

log = logs.get(component=__name__)

#: Where Kubernetes puts a pod's credentials.
SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_read_once = functools.cache(Path.read_bytes)
_BEARER = "BearerToken"
#: client-go skips the exec plugin if the kubeconfig's user has any of these fields.
_STATIC_CREDENTIALS = frozenset(
    {"token", "tokenFile", "username", "client-certificate", "client-certificate-data"}
)
#: The cluster and user fields that provide a certificate or key without naming a file.
_INLINE_CERTIFICATES = frozenset(
    {"certificate-authority-data", "client-certificate-data", "client-key-data", "exec"}
)


class Credentials(msgspec.Struct, frozen=True):
    """Everything needed to connect and authenticate to the API server.

    Attributes:
        configuration: The official client's settings, including the server URL, token and proxy.
        tls: Holds the trusted CAs and the client certificate, if any.
        headers: Impersonation headers for every request, as (name, value) pairs. Names can repeat.
    """

    configuration: Configuration
    tls: ssl.SSLContext
    headers: tuple[tuple[str, str], ...] = ()


def read_kubeconfig(path: Path) -> Credentials:
    """Return the credentials for a kubeconfig's current context, running an exec plugin if needed.

    Raises:
        SourceError: The kubeconfig or a file that it refers to is missing or invalid, or the exec
            plugin failed.
    """
    # If the kubeconfig is a symlink, the paths in it are relative to the link, not to its target.
    directory = Path(os.path.abspath(path)).parent  # noqa: PTH100  resolve() would follow symlinks
    try:
        return load_credentials(parse_kubeconfig(path), directory)
    except OSError as error:
        raise SourceError(f"cannot read kubeconfig {path}: {error}") from error
    except Exception as error:
        # Field types aren't validated, so a malformed kubeconfig can raise almost anything.
        reason = str(error) or repr(error)
        raise SourceError(f"kubeconfig {path} is invalid: {reason}") from error


def parse_kubeconfig(path: Path) -> Any:
    """Parse a kubeconfig as JSON or YAML. Like client-go, use only the first YAML document.

    JSON is tried first because it may contain tabs that YAML rejects. A regular file is reread on
    every call, to pick up new credentials. A pipe can be read only once, so its content is cached.

    Returns None for an empty file. Raises OSError or ``yaml.YAMLError`` on failure.
    """
    is_regular = path.is_file() and path.parent not in {Path("/dev"), Path("/dev/fd")}
    data = path.read_bytes() if is_regular else _read_once(path)
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(data)
    return next(yaml.load_all(data, KubernetesLoader), None)


def load_credentials(content: Any, directory: Path, *, can_prompt: bool = False) -> Credentials:
    """Return the credentials for the current context of an already parsed kubeconfig.

    Field types aren't validated, so callers must be prepared for any exception.

    Args:
        content: The result of ``parse_kubeconfig``. It is modified in place.
        directory: The base for relative paths in the kubeconfig.
        can_prompt: Whether an exec plugin, if one has to be run, may interact with the user.
    """
    if not isinstance(content, dict) or content.get("kind", "Config") != "Config":
        raise ValueError("it is not a kubeconfig; pass manifests with --manifests")
    _drop_empty_fields(content)

    with _certificate_directory(content) as temporary:
        loader = KubeConfigLoader(
            content, config_base_path=str(directory), temp_file_path=temporary
        )
        context = loader.current_context["context"]
        user = _find_entry(content, "user", context.get("user"))
        plugin = user.pop("exec", None)
        if plugin is not None and _STATIC_CREDENTIALS.isdisjoint(user):
            cluster = _find_entry(content, "cluster", context["cluster"])
            user |= run_plugin(plugin, cluster, directory, can_prompt=can_prompt)

        configuration = _new_configuration()
        loader.load_and_set(configuration)
        tls = _load_certificates(configuration, user, directory)

    configuration.host = _server_url(configuration.host)
    if "tokenFile" in user:
        _use_token_file(configuration, directory / user["tokenFile"])
    token = configuration.api_key.get(_BEARER, "")
    if not (token.isascii() and token.isprintable()):  # it has to be valid in an HTTP header
        raise ValueError("the user's token contains a newline or a special character")
    return Credentials(configuration, tls, _impersonation_headers(user))


def _drop_empty_fields(content: dict[str, Any]) -> None:
    """Remove the empty fields of every cluster and user, which client-go treats as absent."""
    for kind in ("cluster", "user"):
        for entry in content.get(f"{kind}s") or ():
            fields = (entry.get(kind) or {}).items()
            entry[kind] = {name: value for name, value in fields if value not in ("", None)}


def _certificate_directory(content: dict[str, Any]) -> AbstractContextManager[str | None]:
    """Create a temporary directory if KubeConfigLoader may have to write out a certificate.

    It does that for certificates that are embedded in the kubeconfig or come from an exec plugin.
    Other kubeconfigs get no directory, so that they work on a read-only filesystem.
    """
    for kind in ("cluster", "user"):
        for entry in content.get(f"{kind}s") or ():
            if not _INLINE_CERTIFICATES.isdisjoint(entry[kind]):
                return tempfile.TemporaryDirectory()
    return contextlib.nullcontext()


def _load_certificates(
    configuration: Configuration, user: dict[str, Any], directory: Path
) -> ssl.SSLContext:
    """Move the certificates that ``configuration`` refers to into a new SSL context."""
    key = user.get("client-key") or user.get("client-certificate")
    tls = client_context(
        configuration.ssl_ca_cert,
        configuration.cert_file,
        configuration.key_file,
        key_name=str(directory / key) if key else "client-key-data",
        verify=configuration.verify_ssl,
    )

    # Clear the paths, which may point into the temporary directory. Also remove KubeConfigLoader's
    # refresh hook, which would restore them and overwrite ``configuration.host``.
    configuration.ssl_ca_cert = configuration.cert_file = configuration.key_file = None
    configuration.refresh_api_key_hook = None
    return tls


def _server_url(server: str) -> str:
    if not server:
        raise ValueError("the cluster has no server")
    return server if "://" in server else f"https://{server}"  # client-go also accepts host:port


def _impersonation_headers(user: dict[str, Any]) -> tuple[tuple[str, str], ...]:
    """Return the headers for a kubeconfig user's ``as`` and ``as-*`` fields.

    https://kubernetes.io/docs/reference/access-authn-authz/authentication/#user-impersonation
    """
    extras = user.get("as-user-extra") or {}
    fields = {
        "User": [user.get("as")],
        "Uid": [user.get("as-uid")],
        "Group": user.get("as-groups") or (),
        **{f"Extra-{quote(key, safe='')}": values for key, values in extras.items()},
    }
    return tuple(
        (f"Impersonate-{name}", str(value))
        for name, values in fields.items()
        for value in filter(None, values)
    )


def _find_entry(content: dict[str, Any], kind: str, name: str | None) -> dict[str, Any]:
    """Return the fields of the kubeconfig's user or cluster called ``name``.

    Returns {} if ``name`` is empty or None, as it is when a context has no user.
    """
    if not name:
        return {}
    for entry in content.get(f"{kind}s") or ():
        if entry["name"] == name:
            fields: dict[str, Any] = entry[kind]
            return fields
    raise ValueError(f"there is no {kind} {name!r}")


def read_service_account(directory: Path, api_server: str) -> Credentials:
    """Return this pod's credentials, from the ``token`` and ``ca.crt`` files in ``directory``.

    If ``api_server`` is empty, the URL is built from ``KUBERNETES_SERVICE_HOST`` and
    ``KUBERNETES_SERVICE_PORT``. If there is no ``ca.crt``, the system's CAs are trusted.

    Raises:
        SourceError: There is no URL, the token is missing, or a file is unreadable or invalid.
    """
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "")
    if not (api_server or (host and port)):
        raise SourceError(
            "not in a pod (KUBERNETES_SERVICE_HOST is not set): pass a kubeconfig (--kubeconfig)"
            " or manifests (--manifests). The agent ignores the KUBECONFIG environment variable"
        )
    configuration = _new_configuration()
    if ":" in host:
        host = f"[{host}]"
    configuration.host = api_server or f"https://{host}:{port}"
    _use_token_file(configuration, directory / "token")

    ca_file = directory / "ca.crt"
    has_ca_file = ca_file.exists()
    if not has_ca_file:  # the API server's certificate may be signed by a public CA
        log.warning("ca.crt not found, using the system CAs", directory=str(directory))
    try:
        return Credentials(configuration, client_context(str(ca_file) if has_ca_file else None))
    except OSError as error:
        raise SourceError(f"cannot read CA bundle {ca_file}: {error}") from error


def _new_configuration() -> Configuration:
    """Return a configuration with no default host and no proxy from the environment."""
    configuration = Configuration(proxy="", no_proxy="")
    configuration.host = ""
    return configuration


def _use_token_file(configuration: Configuration, path: Path) -> None:
    """Read the bearer token from ``path``, both now and before every request."""

    def refresh(configuration: Configuration) -> None:
        try:
            configuration.api_key[_BEARER] = f"Bearer {_read_token(path)}"
        except SourceError as error:
            log.warning("cannot read token, using the previous one", error=str(error))

    configuration.api_key[_BEARER] = f"Bearer {_read_token(path)}"
    configuration.refresh_api_key_hook = refresh  # type: ignore[assignment]  # declared as None


def _read_token(path: Path) -> str:
    try:
        token = path.read_text("ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise SourceError(f"cannot read token file {path}: {error}") from error
    if not token or any(c.isspace() for c in token):
        raise SourceError(f"token file {path} contains no token")
    return token
