"""Get the status of a running agent, for the commands on its node.

Neither transport can replace the other. HTTP needs no privileges, but the metrics server can be
turned off. Netlink works without knowing the agent's flags, but requires CAP_NET_ADMIN.
"""

import http
from urllib.parse import urlencode

import msgspec

from agent.report.http.local_http import LocalHttpError, fetch, local_url
from agent.report.status.agent_socket import ask_status
from agent.report.status.document import Status, status_address


def agent_url(address: str, setting: str) -> str:
    """Return the base URL for reaching the local agent at one of its bind addresses.

    Args:
        address: The bind address as ``ip:port``, or empty if that server is disabled.
        setting: The name of the setting that ``address`` came from, for error messages.

    Raises:
        LocalHttpError: The server is disabled, or may be an impostor: the socket listening on the
            port belongs to neither root nor the current user.
    """
    if not address:
        raise LocalHttpError(f"{setting} is empty, so that server is disabled; use --url")
    try:
        return local_url(address)
    except LocalHttpError as error:
        raise LocalHttpError(
            f"{error}, so the server may not be the agent; identify the process with ss -ltnp, or"
            " use --url to query it anyway"
        ) from error


def fetch_status(
    metrics_address: str, timeout: float, *, url: str = "", about: str = ""
) -> tuple[int, bytes]:
    """Get the status from ``url`` or, if that is empty, from the agent on this node.

    Returns the HTTP status code and the body, for ``decode``. ``about`` is as in
    ``Reporter.status``. Raises LocalHttpError if no agent responds.
    """
    path = "/statusz?" + urlencode({"about": about}, errors="replace") if about else "/statusz"
    if url:
        return fetch(url, path, timeout)
    if not (address := status_address(metrics_address)):
        cause = f"metricsBindAddress {'has port 0' if metrics_address else 'is empty'}"
        return _ask_over_netlink(cause, timeout, about)
    code, body = fetch(agent_url(address, "metricsBindAddress"), path, timeout)
    if code == http.HTTPStatus.NOT_FOUND:  # the agent's health server may have that address
        return _ask_over_netlink(f"the server at {address} has no status page", timeout, about)
    return code, body


def _ask_over_netlink(cause: str, timeout: float, about: str) -> tuple[int, bytes]:
    """Get the status from an agent that has no status page. ``cause`` says why it has none."""
    try:
        return http.HTTPStatus.OK, ask_status(timeout, about)
    except PermissionError as error:
        raise LocalHttpError(
            f"{cause}, so reading the status takes CAP_NET_ADMIN; run as root"
        ) from error
    except OSError as error:
        raise LocalHttpError(
            f"{cause}, and no agent with that setting responds; check that it is running, or use"
            " --url"
        ) from error


def decode(code: int, body: bytes) -> Status:
    """Parse a response from ``/statusz``.

    Raises:
        LocalHttpError: The HTTP status code isn't 200, or the body isn't a JSON ``Status``.
    """
    if code != http.HTTPStatus.OK:
        text = body.decode(errors="replace").strip()[:200]
        raise LocalHttpError(f"the agent returned HTTP {code}: {text}")
    try:
        return msgspec.json.decode(body, type=Status)
    except (msgspec.DecodeError, ValueError) as error:
        raise LocalHttpError(f"the response is not an agent's status: {error}") from error
