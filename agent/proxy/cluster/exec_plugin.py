"""Run a kubeconfig's exec credential plugin, a binary that prints API server credentials.

https://kubernetes.io/docs/reference/access-authn-authz/authentication/#client-go-credential-plugins
"""

import base64
import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

#: A plugin is killed after this long, unless it is allowed to prompt the user.
PLUGIN_TIMEOUT_SECONDS = 30.0
_STDIN = 0


class ExecPluginError(ValueError):
    """A plugin cannot be started, fails, takes too long or prints no credentials."""


def run_plugin(
    plugin: dict[str, Any], cluster: dict[str, Any], directory: Path, *, can_prompt: bool
) -> dict[str, str]:
    """Run an exec plugin and return its credentials as kubeconfig user fields.

    Args:
        plugin: The ``exec`` section of the kubeconfig's user.
        cluster: The kubeconfig's cluster, passed to plugins that set ``provideClusterInfo``.
        directory: The plugin's working directory.
        can_prompt: Whether the plugin may interact with the user, as it can under kubectl. If so,
            the plugin has no timeout and inherits our stderr. If our stdin is a terminal, the
            plugin inherits stdin too, except with ``interactiveMode: Never``.

    Returns:
        ``token``, or ``client-certificate-data`` and ``client-key-data``, or all three.

    Raises:
        ExecPluginError: The plugin couldn't be run or didn't produce credentials.
    """
    command = [str(plugin.get("command")), *(plugin.get("args") or ())]
    failed = f"the exec plugin {command[0]!r} failed"
    mode = plugin.get("interactiveMode")
    is_interactive = can_prompt and mode != "Never" and os.isatty(_STDIN)
    if mode == "Always" and not is_interactive:
        raise ExecPluginError(
            f"{failed}: its interactiveMode is Always, and standard input is not a terminal"
        )

    environment = _environment(plugin, cluster, is_interactive=is_interactive)
    try:
        if can_prompt:
            stdin = _STDIN if is_interactive else subprocess.DEVNULL
            return _user_fields(_run_in_foreground(command, directory, environment, stdin))
        return _user_fields(_run_with_timeout(command, directory, environment))
    except FileNotFoundError as error:
        remedy = plugin.get("installHint") or "Install it, or add its directory to PATH."
        raise ExecPluginError(f"{failed}: it is not installed. {remedy}") from error
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        reason = f"its output is missing {error}" if isinstance(error, LookupError) else error
        raise ExecPluginError(f"{failed}: {reason}") from error


def _environment(
    plugin: dict[str, Any], cluster: dict[str, Any], *, is_interactive: bool
) -> dict[str, str]:
    spec: dict[str, Any] = {"interactive": is_interactive}
    if plugin.get("provideClusterInfo"):
        extensions = {
            item.get("name"): item.get("extension") for item in cluster.get("extensions", ())
        }
        config = extensions.get("client.authentication.k8s.io/exec")
        spec["cluster"] = cluster | {"config": config}
    request = {"apiVersion": plugin.get("apiVersion"), "kind": "ExecCredential", "spec": spec}
    variables = {item["name"]: item.get("value", "") for item in plugin.get("env") or ()}
    return os.environ | variables | {"KUBERNETES_EXEC_INFO": json.dumps(request)}


def _user_fields(output: str) -> dict[str, str]:
    """Convert a plugin's ``ExecCredential`` JSON to the equivalent kubeconfig user fields."""
    status = json.loads(output)["status"]
    token = {"token": status["token"]} if status.get("token") else {}
    if token and not status.get("clientCertificateData"):
        return token
    return token | {
        f"client-{name}-data": base64.b64encode(status[field].encode()).decode()
        for name, field in (("certificate", "clientCertificateData"), ("key", "clientKeyData"))
    }


def _run_in_foreground(
    command: list[str], directory: Path, environment: dict[str, str], stdin: int
) -> str:
    """Run a plugin in our process group, since only the foreground group can read the terminal."""
    process = subprocess.run(
        command,
        cwd=directory,
        env=environment,
        stdin=stdin,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if process.returncode:
        raise ValueError(f"it exited with status {process.returncode}")
    return process.stdout


def _run_with_timeout(command: list[str], directory: Path, environment: dict[str, str]) -> str:
    with subprocess.Popen(
        command,
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            output, errors = process.communicate(timeout=PLUGIN_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired as error:
            os.killpg(process.pid, signal.SIGKILL)  # also kill any child processes
            raise ValueError(f"it did not finish within {PLUGIN_TIMEOUT_SECONDS:g} s") from error
    if process.returncode:
        raise ValueError(f"it exited with status {process.returncode}: {errors.strip()[-500:]}")
    return output
