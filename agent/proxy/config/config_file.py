"""Read an OnenthConfiguration or KubeProxyConfiguration file.

onenth's own format is strict: unknown keys, duplicate keys and extra YAML documents are errors. In
a KubeProxyConfiguration they are only reported, because kube-proxy tolerates them.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click
import yaml

from agent.proxy.cluster.yaml_mistakes import UniqueKeyLoader, typing_hint
from agent.proxy.config.click_options import SETTINGS, suggestion
from agent.proxy.config.kube_proxy_flags import GATES, IPVS_FLAGS
from agent.proxy.config.settings import IPVS

#: The (apiVersion, kind) of each supported format.
ONENTH = ("onenth.dev/v1alpha1", "OnenthConfiguration")
KUBE_PROXY = ("kubeproxy.config.k8s.io/v1alpha1", "KubeProxyConfiguration")
#: Matches Go's zero values: false, 0, or a zero duration such as ``0m0s``.
_ZERO = re.compile(r"false|[-+]?0[0.a-z]*")
_PERIODS = ("iptables.syncPeriod", "iptables.minSyncPeriod")
#: Prefixes of the keys for which 0 or false means "not set", because generated kube-proxy
#: configurations use those values as placeholders. For every other key, including feature gates
#: and misspelled keys, we assume that the operator chose 0 or false deliberately.
_ZERO_MEANS_UNSET = (
    *_PERIODS,
    *("nftables.syncPeriod", "nftables.minSyncPeriod", "ipvs.", "winkernel."),
    *("clientConnection.burst", "clientConnection.qps", "configSyncPeriod", "enableProfiling"),
    *("logging.flushFrequency", "logging.options.", "udpIdleTimeout", "windowsRunAsService"),
)
_LOCALHOST = "iptables.localhostNodePorts"
#: Keys that kube-proxy lacks, so that an empty value is no placeholder. This one allows nothing.
_EMPTY_IS_A_VALUE = ("allowedExternalIPs",)
#: Settings that appear in both the iptables and nftables sections of a KubeProxyConfiguration.
_PER_MODE_SETTINGS = ("masqueradeAll", "masqueradeBit", "minSyncPeriod", "syncPeriod")
#: The keys that onenth reads. Each takes a scalar or a list.
_KNOWN_KEYS = {
    *(*SETTINGS, *IPVS_FLAGS, *GATES),
    *(f"nftables.{name}" for name in _PER_MODE_SETTINGS),
}


class _StringLoader(UniqueKeyLoader):
    """A YAML loader that leaves non-null scalars as strings, to be parsed like flag values.

    kube-proxy's parser is a port of libyaml, which accepts tabs where PyYAML's own parser doesn't.

    Attributes:
        skipped: Descriptions of the input that was ignored, such as duplicate keys.
    """

    yaml_implicit_resolvers = {  # noqa: RUF012  as in PyYAML
        first: [resolver for resolver in resolvers if resolver[0].endswith((":null", ":merge"))]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }
    yaml_constructors = yaml.SafeLoader.yaml_constructors | {  # read "!unknown x" as "x"
        None: yaml.SafeLoader.construct_scalar
    }

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self.skipped: list[str] = []

    def on_duplicate(self, key: yaml.Node) -> None:
        """Record the key in ``skipped``."""
        self.skipped.append(f"the earlier value of the duplicate key {key.value}")


class FileContent(NamedTuple):
    """What a configuration file says.

    Attributes:
        values: Maps dotted keys to unparsed strings, as in ``{"iptables.syncPeriod": "30s"}``. It
            only has known keys: onenth's settings and, for a KubeProxyConfiguration, the ``ipvs.*``
            keys and the feature gates that onenth can translate.
        ignored: A message for each part of the file that has no effect.
        is_kube_proxy: Whether the file is a KubeProxyConfiguration.
    """

    values: dict[str, str]
    ignored: list[str]
    is_kube_proxy: bool = False


def read_file(file: Path) -> FileContent:
    """Read a configuration file. One that is empty, or only has comments, sets nothing.

    Raises:
        click.UsageError: The file is unreadable or invalid.
    """
    data = b""
    try:
        data = file.read_bytes()
        content, skipped = _first_document(data)
        kube_proxy = _is_kube_proxy(content)
        values = dict(_flatten(content, ""))
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        reason = str(error).replace(' in "<byte string>",', " at") + typing_hint(data)
        raise click.UsageError(f"cannot read configuration file {file}: {reason}") from error

    if kube_proxy:
        values, ignored = _kube_proxy_values(values)
        return FileContent(values, skipped + ignored, is_kube_proxy=True)
    if skipped:
        raise click.UsageError(f"invalid configuration file {file}: remove {skipped[0]}")
    if unknown := [key + suggestion(key, SETTINGS) for key in values if key not in SETTINGS]:
        keys = ", ".join(unknown) + typing_hint(data)
        raise click.UsageError(f"unknown keys in configuration file {file}: {keys}")
    return FileContent(values, [])


def _first_document(data: bytes) -> tuple[Any, list[str]]:
    """Return the first YAML or JSON document, and descriptions of any input that was ignored.

    Empty documents, such as the one after a final ``---``, don't count.
    """
    loader = _StringLoader(data)
    content = _next_document(loader)
    skipped = list(loader.skipped)
    try:
        has_more = _next_document(loader) is not None
    except yaml.YAMLError:
        has_more = True
    if has_more:
        skipped.append("the documents after the first one")
    return content or {}, skipped


def _next_document(loader: _StringLoader) -> Any:
    """Return the next document that isn't empty, or None if there is none."""
    while loader.check_data():
        if (content := loader.get_data()) is not None:
            return content
    return None


def _kube_proxy_values(given: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return a KubeProxyConfiguration's effective values, and messages about the ignored ones."""
    values = {key: value for key, value in given.items() if not _is_unset(key, value)}
    ignored = _select_mode_section(values)
    if values.get("mode") == IPVS:
        # kube-proxy neither checks nor uses these settings in ipvs mode. It never serves node ports
        # on localhost in that mode, so a value that forbids this is kept.
        unused = [key for key in _PERIODS if key in values]
        if values.get(_LOCALHOST, "false").lower() != "false":
            unused.append(_LOCALHOST)
        ignored += [f"{key}: {values.pop(key)}: not used with mode ipvs" for key in unused]
    unknown = [key for key in values if key not in _KNOWN_KEYS]
    for key in unknown:
        hint = suggestion(key, SETTINGS)
        ignored.append(f"{key}: {values.pop(key)}: not supported by onenth{hint}")
    return values, ignored


def _select_mode_section(values: dict[str, str]) -> list[str]:
    """Collapse the ``iptables`` and ``nftables`` sections of ``values`` into one, in place.

    kube-proxy has a section per proxy mode, whereas onenth always reads the ``iptables.*`` keys.
    For example, with ``mode: nftables``, the value of ``nftables.syncPeriod`` replaces that of
    ``iptables.syncPeriod``. With any other mode, ``nftables.syncPeriod`` is discarded.

    Returns a message for each discarded value that differs from both the kept one and the default.
    """
    used, unused = "iptables", "nftables"
    if values.get("mode") == "nftables":
        used, unused = unused, used
    ignored = []
    for name in _PER_MODE_SETTINGS:
        key = f"iptables.{name}"
        dropped = values.pop(f"{unused}.{name}", None)
        if kept := values.pop(f"{used}.{name}", None):
            values[key] = kept
        if dropped not in {None, kept, SETTINGS[key].default}:
            ignored.append(
                f"{unused}.{name}: {dropped}: the file's mode uses {used}.{name} instead"
            )
    return ignored


def _is_kube_proxy(content: object) -> bool:
    """Pop apiVersion and kind from the parsed file, and return whether they are kube-proxy's."""
    if not isinstance(content, dict):
        raise ValueError("expected a mapping")  # noqa: TRY004  the caller adds the file's name
    fields = content.pop("apiVersion", None), content.pop("kind", None)
    header = {str(field) for field in fields if field is not None}
    if not (header <= {*ONENTH} or header <= {*KUBE_PROXY}):
        raise ValueError(f"expected kind {ONENTH[1]} ({ONENTH[0]}) or {KUBE_PROXY[1]}")
    return bool(header & {*KUBE_PROXY})


def _flatten(section: dict[Any, Any], prefix: str) -> Iterator[tuple[str, str]]:
    """Yield (dotted key, value) pairs, joining lists with commas and skipping nulls."""
    for name, value in section.items():
        key = f"{prefix}{name}"
        if isinstance(value, dict):
            if value and key in _KNOWN_KEYS:
                fix = f'write "{key}: VALUE", or "{key}: [A, B]" for a list'
                raise ValueError(f"{key} can't have braces or nested keys; {fix}")
            yield from _flatten(value, f"{key}.")
        elif isinstance(value, list):
            yield key, ",".join(map(str, value))
        elif value is not None:
            yield key, value


def _is_unset(key: str, value: str) -> bool:
    """Return whether a value in a KubeProxyConfiguration means the same as no value."""
    zero_is_unset = key.startswith(_ZERO_MEANS_UNSET)
    is_empty = not value and key not in _EMPTY_IS_A_VALUE
    return is_empty or (zero_is_unset and _ZERO.fullmatch(value) is not None)
