"""``onenth completion``: expose Click's tab completion for bash, zsh and fish."""

import click
from click.shell_completion import get_completion_class


@click.command
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a shell completion script.

    For zsh, save it as _onenth in a directory that is on fpath before compinit runs. For fish, save
    it as onenth.fish in ~/.config/fish/completions.

    \b
    Example: onenth completion bash > /etc/bash_completion.d/onenth
    Example: onenth completion zsh > /usr/local/share/zsh/site-functions/_onenth
    Example: onenth completion fish > ~/.config/fish/completions/onenth.fish
    """
    script = get_completion_class(shell)
    if script is None:
        raise click.UsageError(f"no completion for shell {shell}")
    program = click.get_current_context().find_root().command
    click.echo(script(program, {}, "onenth", "_ONENTH_COMPLETE").source())
