"""Loads the configuration. Flags win over variables, the configuration file and the defaults."""

from __future__ import annotations

import copy
import functools
import inspect
import os
import pathlib
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import click
from click.core import ParameterSource

from agent.config.click_options import ENV_PREFIX, SETTINGS, Setting, build, suggestion
from agent.config.file import ONENTH, read_file
from agent.config.value_types import as_text, split_host_port

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.config.settings import Config

Source = Literal["flag", "env", "file", "default"]
_SOURCES: dict[ParameterSource | None, Source] = {
    ParameterSource.COMMANDLINE: "flag",
    ParameterSource.ENVIRONMENT: "env",
    ParameterSource.DEFAULT_MAP: "file",
    ParameterSource.DEFAULT: "default",
}
_PRECEDENCE = list(_SOURCES.values())
#: Endings of variables that the kubelet sets for a Service whose name begins with onenth.
_SERVICE_LINK = re.compile(r"_SERVICE_HOST$|_(SERVICE_)?PORT(_|$)")
_WILDCARDS = {"0.0.0.0", "::"}  # noqa: S104  compared with, not listened on
#: kube-proxy's defaults on a node with an IPv6 address.
_IPV6_DEFAULTS = {"healthzBindAddress": "[::]:10256", "metricsBindAddress": "[::1]:10249"}
_KUBECONFIG, _MANIFESTS = "clientConnection.kubeconfig", "manifests"


@dataclass(frozen=True)
class LoadedConfig:
    """A configuration and the origin of its values."""

    config: Config
    values: dict[str, Any]  # by key
    sources: dict[str, Source]  # where each value was given, by key
    ignored: list[str]  # what was given but has no effect
    file: pathlib.Path | None  # the configuration file, if there is one

    def describe(self) -> list[tuple[str, str, Source]]:
        """Return key, value as text and source of every setting."""
        return [(key, as_text(self.values[key]), self.sources[key]) for key in SETTINGS]

    def changed(self) -> dict[str, str]:
        """Return the settings that differ from their defaults, as text by key."""
        return {key: text for key, text, _ in self.describe() if text != SETTINGS[key].default}

    def as_file(self) -> dict[str, Any]:
        """Return the content of a configuration file with the same meaning."""
        content: dict[str, Any] = dict(zip(("apiVersion", "kind"), ONENTH, strict=True))
        for key, text, _ in self.describe():
            section, _, name = key.rpartition(".")
            value = self.values[key]
            plain = list(map(as_text, value)) if isinstance(value, tuple) else value
            target = content.setdefault(section, {}) if section else content
            target[name] = text if isinstance(value, float) else plain
        return content


def settings_options(*shown: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds the settings as options and passes ``loaded`` to a command.

    Args:
        shown: keys of the settings that the help lists. Default: all.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(**parameters: Any) -> None:
            names = {"config", *(setting.name for setting in SETTINGS.values())}
            own = {name: value for name, value in parameters.items() if name not in names}
            command(loaded=_resolve(click.get_current_context()), **own)

        if shown:
            note = "This command also accepts all options of 'onenth run'."
            run.__doc__ = f"{inspect.cleandoc(command.__doc__ or '')}\n\n{note}"
        options = [_CONFIG_FILE, *map(copy.copy, SETTINGS.values())]
        for option in reversed(options):
            if shown and isinstance(option, Setting):
                option.hidden = option.key not in shown
            ready = functools.partial(_same, option)
            run = click.option(cls=ready)(run)  # type: ignore[arg-type]  # click calls it
        return run

    return decorate


def _same(option: click.Option, _names: object) -> click.Option:
    return option


def load(*arguments: str) -> LoadedConfig:
    """Return the configuration of a command with these arguments.

    Raises:
        click.UsageError: the configuration is invalid.
    """
    command = click.Command("onenth", params=[_CONFIG_FILE, *SETTINGS.values()])
    return _resolve(command.make_context("onenth", list(arguments)))


def _use_file(
    context: click.Context, _option: click.Parameter, file: pathlib.Path | None
) -> pathlib.Path | None:
    """Make the values in the configuration file the defaults of the other options."""
    values, context.meta[_IGNORED] = read_file(file) if file else ({}, [])
    context.default_map = {SETTINGS[key].name: text for key, text in values.items()}
    return file


_IGNORED = f"{__name__}.ignored"
_CONFIG_FILE = click.Option(
    ["--config"],
    envvar=f"{ENV_PREFIX}CONFIG",
    show_envvar=True,
    type=click.Path(path_type=pathlib.Path),
    callback=_use_file,
    is_eager=True,
    help="Configuration file of onenth or kube-proxy.",
)


def _resolve(context: click.Context) -> LoadedConfig:
    """Return the configuration that click has read."""
    known = [f"{ENV_PREFIX}CONFIG", *(setting.envvar[0] for setting in SETTINGS.values())]
    for name in sorted(os.environ.keys() - known):
        if name.startswith(ENV_PREFIX) and not _SERVICE_LINK.search(name):
            raise click.UsageError(f"unknown environment variable {name}{suggestion(name, known)}")
    values = {key: context.params[setting.name] for key, setting in SETTINGS.items()}
    sources = {
        key: _SOURCES[context.get_parameter_source(setting.name)]
        for key, setting in SETTINGS.items()
    }
    if ":" in values["bindAddress"]:
        values |= {key: ip for key, ip in _IPV6_DEFAULTS.items() if sources[key] == "default"}
    ignored = [*context.meta[_IGNORED], *_one_source_of_objects(values, sources)]
    _check(values)
    return LoadedConfig(build(values), values, sources, ignored, context.params["config"])


def _one_source_of_objects(values: dict[str, Any], sources: dict[str, Source]) -> list[str]:
    """Reset the kubeconfig or the manifests, whichever has the lower precedence."""
    if not (values[_KUBECONFIG] and values[_MANIFESTS]):
        return []
    if sources[_KUBECONFIG] == sources[_MANIFESTS]:
        raise click.UsageError(f"{_KUBECONFIG} and {_MANIFESTS} are both set; remove one of them")
    used, ignored = sorted(
        (_KUBECONFIG, _MANIFESTS), key=lambda key: _PRECEDENCE.index(sources[key])
    )
    remark = f"{ignored} ({sources[ignored]}): overridden by {used} ({sources[used]})"
    values[ignored], sources[ignored] = type(values[ignored])(), "default"
    return [remark]


def _check(values: dict[str, Any]) -> None:
    """Raise an error if values contradict each other."""
    minimum, maximum = values["iptables.minSyncPeriod"], values["iptables.syncPeriod"]
    if minimum > maximum:
        raise click.UsageError(
            f"iptables.minSyncPeriod {as_text(minimum)} is longer than iptables.syncPeriod"
            f" {as_text(maximum)}"
        )
    mode = values["detectLocalMode"]
    parameter = f"detectLocal.{mode[:1].lower()}{mode[1:]}"
    if parameter in values and not values[parameter]:
        raise click.UsageError(f"detectLocalMode {mode} requires {parameter}")
    servers = [split_host_port(values[key]) for key in _IPV6_DEFAULTS if values[key]]
    hosts, ports = {host for host, _ in servers}, {port for _, port in servers}
    same_address = len(hosts) == 1 or hosts & _WILDCARDS
    if len(servers) == 2 and len(ports) == 1 and 0 not in ports and same_address:
        raise click.UsageError(f"{' and '.join(_IPV6_DEFAULTS)} use the same port {ports.pop()}")
