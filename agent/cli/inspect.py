"""``onenth inspect``: a hidden command, through which the kubectl plugin queries a node."""

import base64
import zlib

import click
import msgspec

from agent.cli.common import exit_on_read_error
from agent.diagnostics.inspection import inspect_node
from agent.diagnostics.node_report import NodeRequest
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.config.loader import LoadedConfig, settings_options


@click.command(hidden=True)
@click.argument("request")
@settings_options("iptables.backend")
def inspect(*, loaded: LoadedConfig, request: str) -> None:
    """Answer a request from kubectl onenth. The format changes between versions."""
    try:
        text = zlib.decompress(base64.urlsafe_b64decode(request))
        decoded = msgspec.json.decode(text, type=NodeRequest)
    except (msgspec.DecodeError, ValueError, zlib.error) as error:
        raise click.BadParameter(str(error), param_hint="REQUEST") from error
    with exit_on_read_error():
        report = inspect_node(decoded, loaded.config, SubprocessRunner())
    click.echo(msgspec.json.encode(report))
