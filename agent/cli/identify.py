"""``onenth identify``: a hidden command that tells the kubectl plugin whether it can query us."""

import click
import msgspec

from agent.build import build_version
from agent.diagnostics.plugin_format import Identity, format_digest


@click.command(hidden=True)
def identify() -> None:
    """Print this build's version and the digest of its format, as JSON."""
    click.echo(msgspec.json.encode(Identity(build_version(), format_digest())))
