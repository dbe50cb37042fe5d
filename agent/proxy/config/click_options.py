"""Generate a click option for each setting declared in the ``Config`` dataclass.

click then takes care of flags, environment variables and defaults.
"""

import dataclasses
import difflib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal, get_args, get_origin, get_type_hints

import click
from click.core import ParameterSource

from agent.proxy.config.kube_proxy_flags import OPTIONAL_VALUE
from agent.proxy.config.settings import Config
from agent.proxy.config.value_types import TEXT

ENV_PREFIX = "ONENTH_"
#: Some values that are accepted for compatibility with kube-proxy, such as ``mode: ipvs``, are
#: parsed as the setting's default. The original values are saved under this name in click's
#: ``Context.meta``, for example ``{"mode": "ipvs"}``.
DEFAULTED_VALUES_KEY = f"{__name__}.replaced_texts"
#: The difflib similarity ratio from which a known name is suggested for an unknown one.
_MIN_SIMILARITY = 0.75

#: Where a setting's value came from, in descending order of precedence.
Source = Literal["flag", "env", "file", "default"]


class Setting(click.Option):
    """The click option for one ``Config`` field, built from its type annotation and metadata."""

    name: str
    default: str
    envvar: list[str]

    def __init__(self, key: str, annotation: object, declared: Mapping[str, Any]) -> None:
        self.key = key
        self._means_default: tuple[str, ...] = declared.get("means_default", ())
        flags = declared["flags"]
        default = declared["default"]
        name = flags[0].removeprefix("--").replace("-", "_")

        #: The non-empty values that are accepted, if the setting is a choice between fixed words.
        self.choices: tuple[str, ...] = ()
        extra: dict[str, Any] = {}
        value_type = declared["type"] or TEXT
        if get_origin(annotation) is Literal:
            value_type = click.Choice(get_args(annotation))
            self.choices = (*get_args(annotation), *filter(None, self._means_default))
        elif annotation is bool:  # as in kube-proxy, --flag or --flag=false
            value_type = click.BOOL
            extra = OPTIONAL_VALUE

        super().__init__(
            [*flags, name],
            type=value_type,
            default=default,
            show_default=bool(default),
            envvar=[ENV_PREFIX + name.upper(), *declared.get("variables", ())],
            show_envvar=True,
            help=declared["help"],
            multiple=getattr(value_type, "is_list", False),
            **extra,
        )

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Parse a string into the setting's type, first joining repeated flags with commas."""
        text = ",".join(value) if isinstance(value, (list, tuple)) else value
        if text in self._means_default:
            ctx.meta.setdefault(DEFAULTED_VALUES_KEY, {})[self.key] = text
            text = self.default
        return self.type(text, self, ctx)

    def get_error_hint(self, ctx: click.Context | None) -> str:
        """Name the flag, environment variable or file key that supplied the value."""
        source = ctx.get_parameter_source(self.name) if ctx else None
        if source is ParameterSource.DEFAULT_MAP:
            return f"{self.key} in the configuration file"
        if source is ParameterSource.ENVIRONMENT:
            return next(name for name in self.envvar if os.environ.get(name))
        return self.opts[0]


def _settings(cls: Any, section: str = "") -> Iterator[Setting]:
    annotations = get_type_hints(cls)
    for field in dataclasses.fields(cls):
        if dataclasses.is_dataclass(annotation := annotations[field.name]):
            yield from _settings(annotation, f"{_key(field, section)}.")
        else:
            yield Setting(_key(field, section), annotation, field.metadata)


def _key(field: dataclasses.Field[Any], section: str) -> str:
    camel_case = re.sub("_(.)", lambda match: match[1].upper(), field.name)
    return section + (field.metadata.get("key") or camel_case)


#: Maps each setting's key to its option.
SETTINGS = {setting.key: setting for setting in _settings(Config)}


def build(values: Mapping[str, Any], cls: Any = Config, section: str = "") -> Any:
    """Build a ``Config`` from a flat mapping of every setting's key to its parsed value.

    ``cls`` and ``section`` (a key prefix such as ``iptables.``) are for recursing into sections.
    """
    annotations = get_type_hints(cls)
    arguments = {}
    for field in dataclasses.fields(cls):
        key = _key(field, section)
        annotation = annotations[field.name]
        is_section = dataclasses.is_dataclass(annotation)
        arguments[field.name] = build(values, annotation, f"{key}.") if is_section else values[key]
    return cls(**arguments)


def flatten(config: Any, section: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the key and value of every setting in a ``Config``: the reverse of ``build``."""
    for field in dataclasses.fields(config):
        key, value = _key(field, section), getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            yield from flatten(value, f"{key}.")
        else:
            yield key, value


def default_config() -> Config:
    """Return the built-in defaults, ignoring flags, the environment and any configuration file."""
    values = {key: setting.type(setting.default, setting) for key, setting in SETTINGS.items()}
    config: Config = build(values)
    return config


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return " (did you mean X?)" for the closest match in ``known``, or "" if none is close."""
    return _did_you_mean(name.lower(), {each.lower(): each for each in known})


def variable_suggestion(variable: str) -> str:
    """Like ``suggestion``, for an unknown ``ONENTH_*`` environment variable.

    People also derive variables from a setting's key or from a flag's alias, so the name is
    compared with those too. The common prefix is ignored, as it makes any two names look alike.
    """
    variables = {"config": f"{ENV_PREFIX}CONFIG"}
    for key, setting in SETTINGS.items():
        for name in (key, key.rpartition(".")[2], *setting.opts):
            variables[_letters(name)] = setting.envvar[0]
    return _did_you_mean(_letters(variable.removeprefix(ENV_PREFIX)), variables)


def _did_you_mean(spelling: str, names: dict[str, str]) -> str:
    """Suggest the name whose key in ``names`` is closest to ``spelling``, if any is close."""
    close = difflib.get_close_matches(spelling, names, n=1, cutoff=_MIN_SIMILARITY)
    return f" (did you mean {names[close[0]]}?)" if close else ""


def _letters(name: str) -> str:
    return re.sub("[^a-z]", "", name.lower())
