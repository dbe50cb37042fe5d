"""Detects changes of the configuration file."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING

import click

from agent import logs
from agent.config.loader import load

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.config.loader import LoadedConfig
    from agent.config.settings import Config

_INTERVAL = 1.0


class FileWatch:
    """Compares the configuration file with the configuration in use.

    As with kube-proxy, the agent must restart if its configuration changes, because it writes some
    settings to the kernel with privileges that it has only at the start. ``check`` raises
    ``click.UsageError`` if the agent cannot use a configuration.
    """

    def __init__(self, loaded: LoadedConfig, check: Callable[[Config], object]) -> None:
        self._loaded = loaded
        self._check = check
        self._checked = self._latest = self._read()
        self._next = 0.0

    def changed_settings(self) -> list[str]:
        """Return the keys of settings with another value in the file. Call it about once a second.

        The file is loaded when its content has not changed for a second. An invalid file is logged.
        """
        if (now := time.monotonic()) < self._next:
            return []
        self._next = now + _INTERVAL
        previous, self._latest = self._latest, self._read()
        if self._latest in {None, self._checked} or self._latest != previous:
            return []
        self._checked = self._latest
        log = logs.get(file=str(self._loaded.file))
        try:
            loaded = load(*sys.argv[2:])  # the flags of 'onenth run'
            self._check(loaded.config)
        except click.UsageError as error:
            log.error("configuration file is invalid, ignoring it", error=error.format_message())  # noqa: TRY400
            return []
        values = self._loaded.values
        changed = [key for key, value in loaded.values.items() if value != values[key]]
        if not changed:
            log.info("configuration file changed, settings are the same")
        return changed

    def _read(self) -> bytes | None:
        try:
            return self._loaded.file.read_bytes() if self._loaded.file else None
        except OSError:
            return None  # the configuration in use stays in force
