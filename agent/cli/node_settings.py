"""Configuration for commands that must pick the same proxy mode as this node's agent."""

from agent.cli.common import print_notes
from agent.migration.mode_choice import choose_mode
from agent.proxy.config.loader import LoadedConfig


def resolve_node_config(loaded: LoadedConfig) -> LoadedConfig:
    """Return the configuration that an agent on this node would use, and print any warnings.

    If a kube-proxy configuration selects ipvs mode, which onenth doesn't have, the agent uses
    nftables mode instead. It falls back to iptables mode if the node doesn't support nftables.

    Raises:
        click.UsageError: A setting is incompatible with the mode that the node falls back to.
    """
    loaded = choose_mode(loaded)
    print_notes(*(f"warning: {text}" for text in loaded.warnings))
    return loaded
