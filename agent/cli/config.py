"""``onenth config``: print the effective configuration."""

import click

from agent.cli.common import output_option, print_result
from agent.cli.node_settings import resolve_node_config
from agent.proxy.config.grouped_help import GroupedHelpCommand
from agent.proxy.config.loader import LoadedConfig, settings_options


@click.command(cls=GroupedHelpCommand)
@settings_options()
@output_option
def config(loaded: LoadedConfig, output: str) -> None:
    """Print every setting with its value and source.

    The YAML or JSON output can be saved to a file and passed to --config.

    \b
    Example: onenth config --config /var/lib/kube-proxy/config.conf -o yaml
    """
    loaded = resolve_node_config(loaded)
    rows = loaded.describe()
    width = max(len(key) for key, _, _ in rows)
    lines = (f"{key:<{width}}  {source:<7}  {value}" for key, value, source in rows)
    print_result(output, loaded.as_file(), lines)
    for note in loaded.ignored:
        click.echo(f"ignored: {note}", err=True)
