"""Entry points of ``kubectl-onenth`` and ``kubectl_complete-onenth``, which kubectl invokes."""

from __future__ import annotations

import sys

from kubectl_onenth.commands import plugin
from kubectl_onenth.completions import completion_lines


def main() -> None:
    """Run the subcommand given in ``sys.argv``, and exit with its status."""
    plugin(prog_name="kubectl onenth")


def complete() -> None:
    """Print shell completions for the last argument in ``sys.argv``."""
    sys.stdout.writelines(f"{line}\n" for line in completion_lines(plugin, sys.argv[1:]))


if __name__ == "__main__":
    main()
