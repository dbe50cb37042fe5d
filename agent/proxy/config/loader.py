"""Load the configuration, and watch the configuration file for changes.

Flags take precedence over environment variables, followed by the file and then the defaults. The
file may be in onenth's format or kube-proxy's. A setting is identified by its dotted path in
the file, such as ``iptables.syncPeriod``.

onenth doesn't implement kube-proxy's ipvs mode. ``mode: ipvs`` is translated to nftables mode, with
iptables mode as the fallback for nodes that don't support nftables.

Loading an invalid configuration raises ``click.UsageError``.
"""

import copy
import functools
import inspect
import os
import pathlib
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from agent import logs
from agent.addresses import WILDCARDS, Family, split_endpoint
from agent.proxy.config import kube_proxy_flags
from agent.proxy.config.click_options import (
    DEFAULTED_VALUES_KEY,
    ENV_PREFIX,
    SETTINGS,
    Setting,
    Source,
    build,
    variable_suggestion,
)
from agent.proxy.config.config_file import ONENTH, FileContent, read_file
from agent.proxy.config.exposure import (
    apply_external_ip_defaults,
    apply_localhost_default,
    open_unlisted_families,
    read_gates,
)
from agent.proxy.config.ipvs_mode import FALLBACK_MODE, PREFERRED_MODE, IpvsTranslation, IpvsValue
from agent.proxy.config.settings import IPVS, MODE_ALGORITHMS, Config
from agent.proxy.config.unused_settings import unused_settings
from agent.proxy.config.value_types import as_text
from agent.text import normalize_flag, without_userinfo

#: The key under which the result of ``read_file`` is stored in click's ``Context.meta``.
_FILE_CONTENT_KEY = f"{__name__}.file_content"
_SOURCES: dict[ParameterSource | None, Source] = {
    ParameterSource.COMMANDLINE: "flag",
    ParameterSource.ENVIRONMENT: "env",
    ParameterSource.DEFAULT_MAP: "file",
    ParameterSource.DEFAULT: "default",
}
_PRECEDENCE = list(_SOURCES.values())
#: Matches the environment variables (``NAME=value``) that the kubelet injects for each Service.
#: A Service named onenth produces variables such as ``ONENTH_SERVICE_HOST``, which would otherwise
#: be mistaken for misspelled settings.
_SERVICE_LINK = re.compile(
    r"_SERVICE_HOST=|_SERVICE_PORT[_=]|_PORT_\d+_(TCP|UDP|SCTP)[_=]|_PORT=(tcp|udp|sctp)://"
)
#: kube-proxy's defaults when ``bindAddress`` is an IPv6 address.
_IPV6_DEFAULTS = {"healthzBindAddress": "[::]:10256", "metricsBindAddress": "[::1]:10249"}
_KUBECONFIG = "clientConnection.kubeconfig"
_MANIFESTS = "manifests"
_POLL_INTERVAL_SECONDS = 1.0
#: How long a file must stay empty to count as such. ``command > file`` empties the file as soon as
#: the command starts, and a command that talks to a server can take a while to print anything.
_EMPTY_FILE_SECONDS = 10.0


@dataclass(frozen=True)
class LoadedConfig:
    """A validated configuration, along with where each value came from.

    Attributes:
        values: The same values as in ``config``, as a flat mapping by setting key.
        sources: The origin of each key's value: ``flag``, ``env``, ``file`` or ``default``.
        ignored: A message for each value that was set but has no effect, including the reason.
        file: The path of the configuration file, or None if none was given.
        warnings: Messages about the limitations of the mode that replaces ``mode: ipvs``.
        arguments: The command's own arguments, from which the configuration can be loaded again.
        fallback: If ``mode: ipvs`` was translated to nftables mode, a function that rebuilds the
            configuration with iptables mode instead. Otherwise None.
    """

    config: Config
    values: dict[str, Any]
    sources: dict[str, Source]
    ignored: list[str]
    file: pathlib.Path | None
    warnings: list[str]
    arguments: tuple[str, ...]
    fallback: Callable[[], LoadedConfig] | None

    def describe(self) -> list[tuple[str, str, Source]]:
        """Return ``(key, value, source)`` for every setting, with the value in flag syntax."""
        return [(key, as_text(self.values[key]), self.sources[key]) for key in SETTINGS]

    def changed(self) -> dict[str, str]:
        """Map the key of each non-default setting to its value in flag syntax."""
        return {key: text for key, text, _ in self.describe() if text != SETTINGS[key].default}

    def log_settings(self) -> None:
        """Log the non-default settings, and warn about each one that is ignored or overridden."""
        log = logs.get()
        log.info("settings that differ from the defaults", **self.changed())
        if self.fallback:
            log.info("ipvs mode is not implemented, using a replacement", mode=self.config.mode)
        for note in self.ignored:
            log.warning("setting has no effect", setting=note)

    def as_file(self) -> dict[str, Any]:
        """Return every setting as an onenth configuration file, ready to be dumped as YAML."""
        content: dict[str, Any] = dict(zip(("apiVersion", "kind"), ONENTH, strict=True))
        for key, text, _ in self.describe():
            section, _, name = key.rpartition(".")
            value = self.values[key]
            plain = list(map(as_text, value)) if isinstance(value, tuple) else value
            target = content.setdefault(section, {}) if section else content
            target[name] = text if isinstance(value, float) else plain
        return content


def settings_options(*shown: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds an option for every setting to a click command.

    Instead of one argument per option, the command receives a ``LoadedConfig`` named ``loaded``.

    Args:
        shown: The keys of the settings to list in ``--help``. The rest are hidden but still
            accepted. If no keys are given, all settings are listed.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(**parameters: Any) -> None:
            names = {option.name for option in _OPTIONS}
            own = {name: value for name, value in parameters.items() if name not in names}
            command(loaded=_resolve(click.get_current_context()), **own)

        if shown:
            note = "This command also accepts every 'onenth run' option."
            run.__doc__ = f"{inspect.cleandoc(command.__doc__ or '')}\n\n{note}"
        for option in map(copy.copy, reversed(_OPTIONS)):
            if shown and isinstance(option, Setting):
                option.hidden = option.key not in shown

            # click.option() can't attach an existing option: it always calls ``cls`` to create one.
            # So pass a lambda that returns ours.
            run = click.option(cls=lambda _, ready=option: ready)(run)  # type: ignore[arg-type]  # see above
        return run

    return decorate


def load(*arguments: str) -> LoadedConfig:
    """Load the configuration as ``onenth run`` would with the given command-line arguments."""
    command = click.Command(
        "onenth",
        params=[*_OPTIONS, *kube_proxy_flags.ACTION_FLAGS],
        context_settings={"token_normalize_func": normalize_flag},
    )
    return _resolve(command.make_context("onenth", list(arguments), obj=arguments))


def _load_file_defaults(
    context: click.Context, _option: click.Parameter, file: pathlib.Path | None
) -> pathlib.Path | None:
    """Handle ``--config`` by making the file's values the defaults of the other options."""
    content = context.meta[_FILE_CONTENT_KEY] = read_file(file) if file else FileContent({}, [])
    values = content.values
    context.default_map = {SETTINGS[key].name: values[key] for key in values.keys() & SETTINGS}
    return file


_CONFIG_FILE = click.Option(
    ["--config"],
    envvar=f"{ENV_PREFIX}CONFIG",
    show_envvar=True,
    type=click.Path(path_type=pathlib.Path),
    callback=_load_file_defaults,
    is_eager=True,
    help="Path to an onenth or kube-proxy configuration file.",
)
_OPTIONS = (
    _CONFIG_FILE,
    *SETTINGS.values(),
    *kube_proxy_flags.DEPRECATED_PORT_FLAGS,
    *kube_proxy_flags.IPVS_FLAGS.values(),
    *kube_proxy_flags.IGNORED_FLAGS,
    kube_proxy_flags.FEATURE_GATES_FLAG,
)


def _resolve(context: click.Context, ipvs_replacement: str = PREFERRED_MODE) -> LoadedConfig:
    """Build and validate the configuration from the options that click has parsed."""
    # Catch misspelled environment variables, which click would silently ignore.
    known = [f"{ENV_PREFIX}CONFIG", *(setting.envvar[0] for setting in SETTINGS.values())]
    for name in sorted(os.environ.keys() - known):
        if name.startswith(ENV_PREFIX) and not _SERVICE_LINK.search(f"{name}={os.environ[name]}"):
            raise click.UsageError(
                f"unknown environment variable {name}{variable_suggestion(name)}"
            )

    values = {key: context.params[setting.name] for key, setting in SETTINGS.items()}
    sources = {
        key: _SOURCES[context.get_parameter_source(setting.name)]
        for key, setting in SETTINGS.items()
    }
    if Family.of(values["bindAddress"]) is Family.V6:
        values |= {key: ip for key, ip in _IPV6_DEFAULTS.items() if sources[key] == "default"}
    for server in ("healthz", "metrics"):
        if context.params[f"{server}_port"] == 0:  # as in kube-proxy, this turns the server off
            values[f"{server}BindAddress"] = ""
            sources[f"{server}BindAddress"] = "flag"

    file: FileContent = context.meta[_FILE_CONTENT_KEY]
    file_values = file.values
    gates, gate_notes = read_gates(context.params["feature_gates"], file)
    gate_notes += apply_external_ip_defaults(gates, file, values, sources)
    ignored = [
        *file.ignored,
        *_overridden_file_values(context, file_values, sources),
        *_unused_variables(context, values, sources),
        *_flags_without_effect(context),
        *_choose_object_source(values, sources),
        *gate_notes,
    ]

    # To see whether the user asked for ipvs, check the original value in ``context.meta``. In
    # ``values``, the ``mode`` option's parser has already replaced "ipvs" with the default mode.
    is_ipvs = context.meta.get(DEFAULTED_VALUES_KEY, {}).get("mode") == IPVS
    if is_ipvs:
        values["mode"] = ipvs_replacement
    ipvs_values = _ipvs_values(context, file_values)
    ignored += [
        f"{key}: {file_values[key]} (file): overridden by {value}"
        for key, value in ipvs_values.items()
        if file_values.get(key, value.text) != value.text
    ]
    translation = IpvsTranslation(values, sources)
    # If the file says ``mode: ipvs``, translate its ipvs settings even if a flag or an environment
    # variable selects another mode. That way, overriding the mode doesn't also discard settings
    # such as ``ipvs.scheduler``.
    if is_ipvs or file_values.get("mode") == IPVS:
        translation.apply(ipvs_values, sources["mode"] if is_ipvs else "file")
    else:
        ignored += [f"{value}: only used in ipvs mode" for value in ipvs_values.values()]

    open_unlisted_families(file, values, sources)
    ignored += apply_localhost_default(gates, file, values, sources, is_ipvs=is_ipvs)

    has_fallback = is_ipvs and ipvs_replacement != FALLBACK_MODE
    _check_conflicts(values)
    config = build(values)
    return LoadedConfig(
        config=config,
        values=values,
        sources=sources,
        ignored=[*ignored, *translation.ignored, *unused_settings(config, values, sources)],
        file=context.params["config"],
        warnings=translation.warnings,
        arguments=context.obj or (),
        fallback=functools.partial(_resolve, context, FALLBACK_MODE) if has_fallback else None,
    )


def _ipvs_values(context: click.Context, file_values: dict[str, str]) -> dict[str, IpvsValue]:
    """Return the ``ipvs.*`` values that the user set, by key. Flags override the file."""
    given = {}
    for key, option in kube_proxy_flags.IPVS_FLAGS.items():
        if text := context.params[str(option.name)]:
            given[key] = IpvsValue(option.opts[0], text, "flag")
        elif key in file_values:
            given[key] = IpvsValue(key, file_values[key], "file")
    return given


def _overridden_file_values(
    context: click.Context, file_values: dict[str, str], sources: dict[str, Source]
) -> Iterator[str]:
    """Describe each value in the file that a flag or an environment variable overrides."""
    for key, setting in SETTINGS.items():
        if key not in file_values or sources[key] == "file":
            continue
        in_file = file_values[key]
        if override := _describe_override(context, setting, in_file):
            yield f"{key}: {without_userinfo(in_file)} (file): overridden by {override}"


def _unused_variables(
    context: click.Context, values: dict[str, Any], sources: dict[str, Source]
) -> Iterator[str]:
    """Describe each environment variable that has no effect.

    A variable has no effect if a flag overrides it, or if it is empty. An empty variable doesn't
    clear the setting, because click treats it as unset.
    """
    for key, setting in SETTINGS.items():
        name = setting.envvar[0]
        text = os.environ.get(name)
        if text == "" and sources[key] != "env" and (value := values[key]):
            yield f"{name}=: an empty value is treated as unset, so {key} is {as_text(value)}"
        elif (
            text
            and sources[key] == "flag"
            and (override := _describe_override(context, setting, text))
        ):
            yield f"{name}={without_userinfo(text)}: overridden by {override}"


def _describe_override(context: click.Context, setting: Setting, text: str) -> str:
    """Return the flag or environment variable that overrides ``text``, as ``name=value``.

    ``text`` is the setting's value from a lower-precedence source, such as the file. Returns "" if
    the overriding value is equivalent to ``text``.
    """
    # Compare canonical forms, so that 60s equals 1m. If ``text`` is invalid, compare it as written
    # instead of failing, since the agent doesn't use it.
    try:
        canonical = as_text(setting.type(text, setting, context))
    except click.BadParameter:
        canonical = text
    value = context.meta.get(DEFAULTED_VALUES_KEY, {}).get(setting.key)
    value = value or as_text(context.params[setting.name])
    return "" if value == canonical else f"{setting.get_error_hint(context)}={value}"


def _flags_without_effect(context: click.Context) -> Iterator[str]:
    for option in kube_proxy_flags.IGNORED_FLAGS:
        value = context.params[str(option.name)]
        if value is not None:
            yield f"{option.opts[0]}={value}: not supported by onenth"
    for server in ("healthz", "metrics"):
        port = context.params[f"{server}_port"]
        address = context.params[f"{server}_bind_address"]
        if port and not address.endswith(f":{port}"):
            yield f"--{server}-port={port}: only used if --{server}-bind-address has no port"


def _choose_object_source(values: dict[str, Any], sources: dict[str, Source]) -> list[str]:
    """Choose where to read Services from if both a kubeconfig and manifest files are set.

    The usual precedence applies, so a flag beats the file, for example. The losing setting is
    cleared in ``values`` and ``sources``. Returns a message saying so, or an empty list if there
    was no conflict.
    """
    if not (values[_KUBECONFIG] and values[_MANIFESTS]):
        return []
    if sources[_KUBECONFIG] == sources[_MANIFESTS]:
        raise click.UsageError(f"{_KUBECONFIG} and {_MANIFESTS} are both set; remove one of them")
    used, ignored = sorted(
        (_KUBECONFIG, _MANIFESTS), key=lambda key: _PRECEDENCE.index(sources[key])
    )
    note = f"{ignored} ({sources[ignored]}): overridden by {used} ({sources[used]})"
    values[ignored] = type(values[ignored])()
    sources[ignored] = "default"
    return [note]


def _check_conflicts(values: dict[str, Any]) -> None:
    """Raise ``click.UsageError`` if settings that are valid on their own conflict."""
    minimum = values["iptables.minSyncPeriod"]
    maximum = values["iptables.syncPeriod"]
    if minimum != "auto" and minimum > maximum:
        raise click.UsageError(
            f"iptables.minSyncPeriod {as_text(minimum)} is longer than iptables.syncPeriod"
            f" {as_text(maximum)}"
        )

    algorithms = MODE_ALGORITHMS[values["mode"]]
    if values["algorithm"] not in algorithms:
        raise click.UsageError(
            f"algorithm {values['algorithm']} is not supported in {values['mode']} mode: set mode"
            f" to nftables, or algorithm to {' or '.join(algorithms)}"
        )

    # Some values of detectLocalMode require the setting of the same name. For example,
    # BridgeInterface requires detectLocal.bridgeInterface.
    mode = values["detectLocalMode"]
    parameter = f"detectLocal.{mode[:1].lower()}{mode[1:]}"
    if parameter in values and not values[parameter]:
        raise click.UsageError(f"detectLocalMode {mode} requires {parameter}")
    pod_cidrs = values["clusterCIDR"]
    if mode == "ClusterCIDR" and len(set(map(Family.of, pod_cidrs))) < len(pod_cidrs):
        raise click.UsageError(
            f"clusterCIDR {as_text(pod_cidrs)} has more than one CIDR for an IP family: use a"
            " single CIDR that covers them, or another detectLocalMode"
        )

    # The health and metrics servers can't share a port on overlapping addresses.
    servers = [split_endpoint(values[key]) for key in _IPV6_DEFAULTS if values[key]]
    hosts = {host for host, _ in servers}
    ports = {port for _, port in servers}
    same_address = len(hosts) == 1 or hosts.intersection(WILDCARDS.values())
    same_port = len(servers) == 2 and len(ports) == 1 and 0 not in ports
    if same_port and same_address:
        raise click.UsageError(f"{' and '.join(_IPV6_DEFAULTS)} use the same port {ports.pop()}")


class _FileVersion(NamedTuple):
    content: bytes
    modified_ns: int  # tells apart two rewrites that were each caught halfway


class FileWatch:
    """Polls the configuration file for changes that require a restart.

    Like kube-proxy, the agent restarts instead of reloading its configuration. A reload couldn't
    apply every change, because some kernel settings need privileges that the agent only has at
    startup.

    Args:
        loaded: The configuration that the agent is running with.
        prepare: Takes a newly loaded configuration and returns the one that a restarted agent would
            use. Raises ``click.UsageError`` if the agent couldn't start with it.
    """

    def __init__(
        self, loaded: LoadedConfig, prepare: Callable[[LoadedConfig], LoadedConfig]
    ) -> None:
        self._loaded = loaded
        self._prepare = prepare
        self._latest = self._read()
        self._checked = self._latest.content if self._latest else None
        self._latest_since = self._next_poll_at = 0.0

    def changed_settings(self) -> list[str]:
        """Check whether the file was edited, and return the keys whose effective values changed.

        Call this about once a second. To avoid loading a half-written file, new content is only
        loaded once two reads at least a second apart agree, or ``_EMPTY_FILE_SECONDS`` apart if
        there is none. Each edit is reported only once. An invalid file is logged, and yields an
        empty list.
        """
        version = self._settled_version()
        if version is None or version.content == self._checked:
            return []

        log = logs.get(file=str(self._loaded.file))
        try:
            loaded = self._prepare(load(*self._loaded.arguments))
        except OSError as error:
            log.warning("cannot check the configuration file, retrying", error=str(error))
            return []
        except click.UsageError as error:
            if self._read() == version:  # otherwise, the file couldn't be read or has changed
                self._checked = version.content
            log.error("configuration file is invalid, ignoring it", error=error.format_message())  # noqa: TRY400
            return []
        if self._read() != version:  # ``load`` may have caught the next rewrite halfway
            return []
        self._checked = version.content

        values = self._loaded.values
        changed = [key for key, value in loaded.values.items() if value != values[key]]
        if not changed:
            log.info("configuration file changed, settings are the same")
        return changed

    def _settled_version(self) -> _FileVersion | None:
        """Poll the file if that is due, and return it unless it may still be being written."""
        if (now := time.monotonic()) < self._next_poll_at:
            return None
        self._next_poll_at = now + _POLL_INTERVAL_SECONDS

        version = self._read()
        if version != self._latest:
            self._latest, self._latest_since = version, now
            return None
        is_empty = version is not None and not version.content.strip()
        return None if is_empty and now - self._latest_since < _EMPTY_FILE_SECONDS else version

    def _read(self) -> _FileVersion | None:
        file = self._loaded.file
        try:
            return _FileVersion(file.read_bytes(), file.stat().st_mtime_ns) if file else None
        except OSError:
            return None  # keep running with the current configuration
