"""Decode the output of commands that the plugin runs in agent pods, and describe failed runs.

A node may be compromised, so its output is validated to keep it from crashing or hanging the
plugin.
"""

import datetime as dt
import enum
import re
from collections.abc import Iterable, Mapping

import msgspec

from agent.build import build_version
from agent.diagnostics.plugin_format import Identity
from agent.text import truncate
from kubectl_onenth.objects.nodes import ClusterNode

_MAX_COUNT = 2**64
_MAX_VERSION_CHARS = 64
_ENDPOINT = re.compile(r"[\[\]0-9A-Fa-f:.]{0,53}")


class CommandOutput(msgspec.Struct, frozen=True):
    """The result of a command that has exited."""

    exit_code: int
    stdout: bytes = b""
    stderr: bytes = b""

    @property
    def message(self) -> str:
        """The command's stderr, truncated and joined into one line, without an "Error: " prefix."""
        text = truncate(self.stderr.decode(errors="replace"))
        return " ".join(text.split()).removeprefix("Error: ")


class NoResponseCause(enum.Enum):
    """Why a node returned no result. The values appear in reports and must remain stable."""

    NO_AGENT = "NoAgent"
    KUBE_PROXY = "KubeProxy"
    UNSUPPORTED = "Unsupported"
    OBSERVING = "Observing"
    NOT_RUNNING = "NotRunning"
    OTHER_VERSION = "OtherVersion"
    FORBIDDEN = "Forbidden"
    TIMEOUT = "Timeout"
    ERROR = "Error"


class NoResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """Takes the place of a node's result when the command couldn't be run or failed.

    ``reason`` and ``remedy`` (the suggested fix) must not name the node or pod, so that nodes with
    the same problem compare equal and are reported together.
    """

    cause: NoResponseCause
    reason: str
    remedy: str = ""
    version: str = ""  # the agent's version, if the cause is OTHER_VERSION
    has_run: bool = False  # whether the command ran and failed, which shows that the node is up


class InvalidResponseError(ValueError):
    """A command failed on a node, or its output is malformed."""


def decode_json[T](output: CommandOutput, kind: type[T]) -> T:
    """Decode a command's ``-o json`` output as type ``kind``.

    Exit codes 1 and 2 are accepted, since commands use them for problems that they find or suspect.

    Raises:
        InvalidResponseError: The command failed, or its output is empty or malformed.
    """
    if output.exit_code not in {0, 1, 2} or not output.stdout:
        reason = output.message or f"it exited with status {output.exit_code} and no result"
        raise InvalidResponseError(f"the command failed: {reason}")
    try:
        return msgspec.json.decode(output.stdout, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidResponseError(truncate(f"invalid response: {error}")) from error


def check_endpoints(endpoints: Iterable[str]) -> None:
    """Raise ValueError unless each string is empty or looks like an IP or ``ip:port``.

    Only the length and the character set are checked.
    """
    if not all(map(_ENDPOINT.fullmatch, endpoints)):
        raise ValueError("invalid endpoint")


def check_counts(numbers: Iterable[float | None]) -> None:
    """Raise ValueError if a number is outside the range of an unsigned 64-bit counter.

    Huge counts could crash the plugin when it prints their sum, because Python refuses to format
    an integer of more than 4,300 digits.
    """
    if not all(0 <= number < _MAX_COUNT for number in numbers if number):
        raise ValueError("invalid number")


def parse_time(text: str) -> float | None:
    """Return an RFC 3339 timestamp as Unix time, or None if it is empty or invalid."""
    try:
        return dt.datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError, OSError:
        return None


def successful_responses[Node, T](responses: Mapping[Node, T | NoResponse]) -> dict[Node, T]:
    """Return the responses by node, leaving out every ``NoResponse``."""
    return {
        node: response
        for node, response in responses.items()
        if not isinstance(response, NoResponse)
    }


def check_agent(node: ClusterNode, namespace: str) -> NoResponse | None:
    """Return why commands can't be run on a node, or None if its agent is running.

    ``namespace`` is the agents' namespace, for use in the suggested kubectl commands.
    """
    if node.is_unsupported:
        return NoResponse(
            NoResponseCause.UNSUPPORTED,
            "Services are not handled by onenth",
            "This is expected on Windows, Fargate, EKS Auto Mode and virtual nodes. Run the check"
            " from a node that has an agent.",
        )
    if node.has_kube_proxy:
        return NoResponse(
            NoResponseCause.KUBE_PROXY,
            "Services are handled by kube-proxy",
            "This is expected during a migration. Only nodes with an agent can be checked.",
        )
    if node.agent is None:
        return NoResponse(
            NoResponseCause.NO_AGENT,
            "no agent pod found",
            "Unless another proxy serves the node, its Services do not work or are out of date."
            f" Check the node selector and the events in 'kubectl -n {namespace} describe daemonset"
            " onenth'.",
        )
    if node.agent.not_running:
        return NoResponse(
            NoResponseCause.NOT_RUNNING,
            f"the agent is not running: {node.agent.not_running}",
            "The node's rules are not being updated. 'kubectl onenth status -o wide' names the"
            f" pod, and 'kubectl -n {namespace} describe pod' shows the cause.",
        )
    return None


def parse_identity(output: CommandOutput | NoResponse) -> Identity | None:
    """Parse the output of ``onenth identify``. Return None on failure."""
    if isinstance(output, NoResponse):
        return None
    try:
        identity = decode_json(output, Identity)
    except InvalidResponseError:
        return None
    version = truncate(identity.version, _MAX_VERSION_CHARS)
    return Identity(version, identity.format) if version else None


def format_mismatch(version: str) -> NoResponse:
    """Describe an agent whose output is unusable because its format differs from the plugin's."""
    return NoResponse(
        NoResponseCause.OTHER_VERSION,
        f"agent version {version} uses another format than plugin version {build_version()}",
        f"Install version {version} of the plugin, from the release or commit that the agents were"
        " built from, or upgrade the agents. During an upgrade, wait for the rollout to finish.",
        version=version,
    )


def unknown_version() -> NoResponse:
    """Describe an agent whose output is unusable because it didn't report its version."""
    remedy = "Check that 'onenth identify' works in the agent's pod, or upgrade the agents."
    reason = "cannot determine the agent's version"
    return NoResponse(NoResponseCause.ERROR, reason, remedy, has_run=True)


def timed_out(seconds: float) -> NoResponse:
    """Describe a command that didn't finish within ``seconds``."""
    remedy = "Check the load on the node and its kubelet, or raise --request-timeout."
    return NoResponse(NoResponseCause.TIMEOUT, f"no response within {seconds:g} s", remedy)


def unresponsive_node(node: ClusterNode, seconds: float) -> NoResponse:
    """Describe a node whose kubelet sent nothing at all for ``seconds``."""
    reason = f"the kubelet did not respond for {seconds:g} s"
    if node.is_ready:
        remedy = (
            "Check that the node is up and that 'kubectl exec' works for its pods. A higher"
            " --request-timeout also extends this wait."
        )
        return NoResponse(NoResponseCause.TIMEOUT, reason, remedy)
    remedy = "Check the node's conditions with 'kubectl describe node'."
    return NoResponse(NoResponseCause.TIMEOUT, f"{reason}, and the node is not ready", remedy)
