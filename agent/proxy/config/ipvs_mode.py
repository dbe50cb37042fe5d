"""Translate kube-proxy's ipvs mode settings to their closest onenth equivalents.

That mode is deprecated (KEP-5495). onenth has no ipvs mode, but accepts such configurations. The
translation only replaces defaults, so an onenth setting that the user set explicitly keeps its
value.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import click

from agent.proxy.config.click_options import SETTINGS, Source
from agent.proxy.config.settings import MODE_ALGORITHMS
from agent.proxy.state.model import Algorithm
from agent.proxy.state.node import ALL

#: ``mode: ipvs`` becomes PREFERRED_MODE, or FALLBACK_MODE on a node that can't run nftables mode.
PREFERRED_MODE = "nftables"
FALLBACK_MODE = "iptables"
_SCHEDULER = "ipvs.scheduler"
#: Maps KubeProxyConfiguration keys to the onenth settings that replace them.
REPLACEMENTS = {
    _SCHEDULER: "algorithm",
    "ipvs.syncPeriod": "iptables.syncPeriod",
    "ipvs.minSyncPeriod": "iptables.minSyncPeriod",
}
_DEFAULT_SCHEDULER = "rr"
_ALGORITHMS = {
    "rr": Algorithm.ROUND_ROBIN,
    "sh": Algorithm.SOURCE_HASH,
    "mh": Algorithm.SOURCE_HASH,
}


class IpvsValue(NamedTuple):
    """An unparsed ipvs setting. ``name`` is the flag or file key with which the user set it."""

    name: str
    text: str
    source: Source

    def __str__(self) -> str:
        """Format the setting as ``--flag=value`` or ``key: value``, depending on its source."""
        return f"{self.name}{'=' if self.source == 'flag' else ': '}{self.text}"


class IpvsTranslation:
    """Applies the equivalents of ipvs settings to a configuration that is being loaded.

    ``values`` and ``sources`` map each setting's key to its value and to where that value came
    from. Both are modified in place.

    Attributes:
        ignored: Messages about ipvs settings that an explicit onenth setting overrides.
        warnings: Messages about ipvs behavior that can't be reproduced.
    """

    def __init__(self, values: dict[str, Any], sources: dict[str, Source]) -> None:
        self._values = values
        self._sources = sources
        self.ignored: list[str] = []
        self.warnings: list[str] = []

    def apply(self, given: Mapping[str, IpvsValue], source: Source) -> None:
        """Translate the user's ipvs settings, then change onenth's defaults to mimic ipvs mode.

        Args:
            given: The user's ipvs settings, keyed as in ``REPLACEMENTS``.
            source: Where the user selected ipvs mode, such as ``file``. This is recorded as the
                source of each setting whose default is changed.

        Raises:
            click.BadParameter: A value is invalid.
        """
        for ipvs_key, value in given.items():
            key = REPLACEMENTS[ipvs_key]
            if self._sources[key] != "default":
                self.ignored.append(f"{value}: overridden by {key} ({self._sources[key]})")
            elif ipvs_key == _SCHEDULER:
                self._replace_default(key, self._algorithm(value.text).value, value.source)
            else:
                self._replace_default(key, _convert(key, value), value.source)

        self._replace_default("algorithm", _ALGORITHMS[_DEFAULT_SCHEDULER].value, source)
        # ipvs mode serves node ports on all addresses except loopback.
        self._replace_default("nodePortAddresses", (ALL,), source)

    def _replace_default(self, key: str, value: object, source: Source) -> None:
        if self._sources[key] == "default":
            self._values[key] = value
            self._sources[key] = source

    def _algorithm(self, scheduler: str) -> Algorithm:
        algorithm = _ALGORITHMS.get(scheduler)
        mode = self._values["mode"]
        if algorithm is not None and algorithm in MODE_ALGORITHMS[mode]:
            return algorithm
        reason = f"needs mode {PREFERRED_MODE}" if algorithm else "has no equivalent"
        self.warnings.append(
            f"IPVS scheduler {scheduler} {reason}, so the algorithm is {Algorithm.RANDOM}; set"
            f" algorithm to one of {', '.join(MODE_ALGORITHMS[mode])}"
        )
        return Algorithm.RANDOM


def _convert(key: str, value: IpvsValue) -> object:
    """Parse ``value`` as the onenth setting ``key``, but cite ``value.name`` in any error."""
    try:
        return SETTINGS[key].type(value.text)
    except click.BadParameter as error:
        raise click.BadParameter(error.message, param_hint=value.name) from error
