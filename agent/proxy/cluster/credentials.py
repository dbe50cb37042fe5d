"""Load the API server's URL and credentials from a kubeconfig or the pod's service account.

We don't use the official client's loader, which refreshes OIDC tokens without saving them or
verifying the provider's certificate. In addition:

- A token file is reread before each request, because the kubelet rotates the token every hour.
- Exec plugins are run by our ``exec_plugin`` module, which adds a timeout and reports failures.
- Impersonation fields, such as ``as``, are honored.
- Certificates are loaded into an SSL context right away, so that embedded private keys don't linger
  in temporary files.
"""

import base64
import contextlib
import os
import ssl
import tempfile
from pathlib import Path
from urllib.parse import quote

import msgspec
import urllib3
from kubernetes.client import Configuration

from agent import logs
from agent.proxy.cluster.exec_plugin import run_plugin
from agent.proxy.cluster.kubeconfig import (
    NOT_A_KUBECONFIG,
    Fields,
    Selection,
    directory_of,
    read_files,
)
from agent.proxy.cluster.source import SourceError
from agent.proxy.cluster.tls import client_context

log = logs.get(component=__name__)

#: Where Kubernetes puts a pod's credentials.
SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_BEARER = "BearerToken"
#: client-go skips the exec plugin if the kubeconfig's user has any of these fields.
_STATIC_CREDENTIALS = frozenset(
    {"token", "tokenFile", "username", "client-certificate", "client-certificate-data"}
)
_REFRESH_REMEDY = "Run any kubectl command to refresh the auth-provider's token"


class Credentials(msgspec.Struct, frozen=True):
    """Everything needed to connect and authenticate to the API server.

    Attributes:
        configuration: The official client's settings, including the server URL, token and proxy.
        tls: Holds the trusted CAs and the client certificate, if any.
        headers: Impersonation headers for every request, as (name, value) pairs. Names can repeat.
        refresh_remedy: What the user has to do once the token expires, if we can't renew it.
    """

    configuration: Configuration
    tls: ssl.SSLContext
    headers: tuple[tuple[str, str], ...] = ()
    refresh_remedy: str = ""


def read_kubeconfig(path: Path, api_server: str, service_account: Path) -> Credentials:
    """Return the credentials for a kubeconfig's current context, running an exec plugin if needed.

    ``api_server``, if set, stands in for a missing server URL. As in client-go, an empty kubeconfig
    in a pod selects the ``service_account``.

    Raises:
        SourceError: The kubeconfig or a file that it refers to is missing or invalid, or the exec
            plugin failed.
    """
    try:
        config = read_files([path])
        if any(config) or not os.environ.get("KUBERNETES_SERVICE_HOST"):
            selection = config.select(config.current_context)
            user = config.contexts.get(config.current_context, {}).get("user")
            if user and user not in config.users:
                log.warning("kubeconfig user not found, connecting anonymously", user=user)
            return load_credentials(selection, directory_of(path), api_server=api_server)
    except OSError as error:
        raise SourceError(f"cannot read kubeconfig {path}: {error}") from error
    except Exception as error:
        # Not all field types are validated, so a malformed kubeconfig can raise almost anything.
        reason = str(error) or repr(error)
        if reason == NOT_A_KUBECONFIG:
            reason += "; pass manifests with --manifests"
        raise SourceError(f"kubeconfig {path} is invalid: {reason}") from error
    return read_service_account(service_account, api_server)


def load_credentials(
    selection: Selection, directory: Path, *, api_server: str = "", can_prompt: bool = False
) -> Credentials:
    """Return the credentials for a kubeconfig's cluster and user.

    Not all field types are validated, so callers must be prepared for any exception.

    Args:
        selection: The cluster and the user.
        directory: An exec plugin's working directory.
        api_server: The URL that the caller will use instead of the cluster's, if any.
        can_prompt: Whether an exec plugin, if one has to be run, may interact with the user.
    """
    cluster, user, _ = selection
    configuration = _new_configuration()
    configuration.host = _server_url(cluster.get("server") or api_server)
    configuration.tls_server_name = cluster.get("tls-server-name")
    configuration.proxy = cluster.get("proxy-url", "")
    configuration.verify_ssl = not _skips_verification(cluster)
    if not configuration.verify_ssl:  # the user has asked for it, and kubectl doesn't warn either
        urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)

    if "exec" in user and _STATIC_CREDENTIALS.isdisjoint(user):
        user = user | run_plugin(user["exec"], cluster, directory, can_prompt=can_prompt)
    refresh_remedy = _set_authorization(configuration, user)

    urls = (api_server or configuration.host, configuration.proxy)
    uses_tls = any(url.lower().startswith("https:") for url in urls)
    verify = configuration.verify_ssl
    if uses_tls:
        tls = _load_certificates(cluster, user, verify=verify)
    else:
        tls = _load_certificates({}, {}, verify=verify)
    return Credentials(configuration, tls, _impersonation_headers(user), refresh_remedy)


def _skips_verification(cluster: Fields) -> bool:
    value = cluster.get("insecure-skip-tls-verify", False)
    if not isinstance(value, bool):
        raise TypeError(f"insecure-skip-tls-verify is {value!r}; use true or false, without quotes")
    return value


def _set_authorization(configuration: Configuration, user: Fields) -> str:
    """Set the user's Authorization header, if any. Return ``Credentials.refresh_remedy``."""
    header = remedy = ""
    if "token" in user:
        header = f"Bearer {user['token']}"
    elif "username" in user:
        pair = f"{user['username']}:{user.get('password', '')}"
        header = f"Basic {base64.b64encode(pair.encode()).decode()}"
    elif "auth-provider" in user and "tokenFile" not in user:
        header, remedy = f"Bearer {_stored_token(user['auth-provider'])}", _REFRESH_REMEDY

    if not (header.isascii() and header.isprintable()):
        raise ValueError("the user's token contains a newline or a special character")
    if header:
        configuration.api_key[_BEARER] = header
    if "tokenFile" in user:
        _use_token_file(configuration, Path(user["tokenFile"]))
    return remedy


def _stored_token(provider: Fields) -> str:
    """Return the token that kubectl last saved for an ``auth-provider``.

    A refresh token is often valid only once, so using it here would log kubectl out.
    """
    name = provider.get("name")
    field = "id-token" if name == "oidc" else "access-token"
    if token := provider.get("config", {}).get(field):
        return str(token)
    raise ValueError(
        f"the auth-provider {name!r} has no {field}. {_REFRESH_REMEDY}, or use an exec plugin"
    )


def _load_certificates(cluster: Fields, user: Fields, *, verify: bool) -> ssl.SSLContext:
    """Load the cluster's CA and the user's client certificate. Embedded ones take precedence."""
    with contextlib.ExitStack() as temporary_files:

        def as_file(fields: Fields, name: str) -> str | None:
            if f"{name}-data" not in fields:
                return fields.get(name)
            try:
                data = base64.b64decode(fields[f"{name}-data"])
            except ValueError as error:
                raise ValueError(f"{name}-data is not valid base64") from error
            path = Path(
                temporary_files.enter_context(tempfile.TemporaryDirectory()), f"{name}-data"
            )
            path.write_bytes(data)
            return str(path)

        ca = as_file(cluster, "certificate-authority")
        if ca and not verify:
            raise ValueError(
                "the cluster has both insecure-skip-tls-verify and a certificate authority;"
                " remove one of them"
            )
        certificate = as_file(user, "client-certificate")
        key = as_file(user, "client-key") if certificate else None
        for file in filter(None, (certificate, key)):
            Path(file).stat()  # OpenSSL's error wouldn't name a missing file
        key_name = user.get("client-key") or user.get("client-certificate", "client-key-data")
        return client_context(ca, certificate, key, key_name=key_name, verify=verify)


def _server_url(server: str) -> str:
    if not server:
        raise ValueError(
            "it selects no server; check current-context, and that the context's cluster exists"
        )
    scheme, separator, rest = server.partition("://")
    # client-go also accepts host:port.
    return f"{scheme.lower()}://{rest}" if separator else f"https://{server}"


def _impersonation_headers(user: Fields) -> tuple[tuple[str, str], ...]:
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
    """Read the bearer token from ``path``, both now and before every request.

    If that fails, a token that is already set stays in use.
    """

    def refresh(configuration: Configuration) -> None:
        try:
            configuration.api_key[_BEARER] = f"Bearer {_read_token(path)}"
        except SourceError as error:
            log.warning("cannot read token, using the previous one", error=str(error))

    if _BEARER not in configuration.api_key:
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
