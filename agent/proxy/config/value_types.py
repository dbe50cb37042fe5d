"""The click parameter types that parse and validate settings.

Every value arrives as a string, whether it comes from a flag, an environment variable or the
configuration file. Parsing normalizes it, so that ``60s`` and ``1m``, for example, compare equal.
"""

import contextlib
import re
import urllib.parse
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import click

from agent.addresses import Family, bracketed, parse_cidr, parse_ip
from agent.text import without_userinfo

_LABEL = r"[a-z0-9](?:[-a-z0-9]*[a-z0-9])?"
_NODE_NAME = re.compile(rf"{_LABEL}(?:\.{_LABEL})*")
_HOST_PORT = re.compile(r"\[(?P<v6>[^]]*)\](?::(?P<port6>\d+))?|(?P<v4>[^:]*)(?::(?P<port>\d+))?")
#: The units of Go's duration syntax, which Kubernetes uses in configuration files and flags.
_SECONDS_PER_UNIT = {
    "ns": Decimal("1e-9"),
    "us": Decimal("1e-6"),
    "\u00b5s": Decimal("1e-6"),  # the micro sign
    "\u03bcs": Decimal("1e-6"),  # the Greek letter mu
    "ms": Decimal("1e-3"),
    "s": Decimal(1),
    "m": Decimal(60),
    "h": Decimal(3600),
}
_DURATION_PART = re.compile(
    rf"([0-9]{{1,19}}(?:\.[0-9]{{0,19}})?|\.[0-9]{{1,19}})({'|'.join(_SECONDS_PER_UNIT)})"
)
#: Go stores a duration as a signed 64-bit count of nanoseconds.
_MAX_DURATION_SECONDS = 2**63 / 10**9


class ValueType(click.ParamType[Any]):
    """A click parameter type that wraps a parsing function.

    Args:
        name: The placeholder for the value in the help and the documentation, such as ``CIDRs``.
        read: Parses a string, or raises ``ValueError`` with a message for the user.
        is_list: Whether the flag may be repeated. Its values are joined with commas before parsing.
    """

    envvar_list_splitter = ","

    def __init__(self, name: str, read: Callable[[str], object], *, is_list: bool = False) -> None:
        self.name = name
        self.is_list = is_list
        self._read = read

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> object:
        """Strip and parse a string. Raises ``click.BadParameter`` if it is invalid."""
        text = value.strip()
        if not text.isprintable():
            self.fail(f"{without_userinfo(text)!r} contains control characters", param, ctx)
        try:
            return self._read(text)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class GoInteger(click.IntRange):
    """An ``IntRange`` that also accepts Go and YAML notation, such as ``0x10`` or ``1e3``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse an integer. A leading zero means octal, and whole floats (``14.0``) are allowed.

        Raises ``click.BadParameter`` if the value is malformed or out of range.
        """
        text = str(value).removeprefix("=")  # click reads -v=2 as the value "=2"
        with contextlib.suppress(ValueError):  # leave it to IntRange to report a malformed value
            value = _parse_integer(text)
        number: int = super().convert(value, param, ctx)
        return number


def _parse_integer(text: str) -> int:
    if re.fullmatch("0[0-7]+", text):
        return int(text, 8)
    with contextlib.suppress(ValueError):
        return int(text, 0)
    if not float(text).is_integer():
        raise ValueError(f"{text!r} is not an integer")
    return int(float(text))


class HostPort(ValueType):
    """A listen address, normalized to ``IP:port``.

    An omitted host, as in ``:10249``, means ``[::]``. An empty string stays empty.

    Args:
        default_port: The port to use if the address has none.
        port_option: The click parameter name of a deprecated kube-proxy flag, such as
            ``healthz_port`` for ``--healthz-port``.
    """

    def __init__(self, default_port: int, port_option: str) -> None:
        super().__init__("IP:port", self._normalize)
        self._default_port = default_port
        self._port_option = port_option

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> object:
        """Parse the address. A bare IP gets its port from ``port_option``, if that flag is set."""
        port = ctx.params.get(self._port_option) if ctx else None
        if port and parse_ip(value):
            value = f"{bracketed(value)}:{port}"
        return super().convert(value, param, ctx)

    def _normalize(self, text: str) -> str:
        if not text:
            return ""

        host = text
        port = self._default_port
        match = None if parse_ip(text) else _HOST_PORT.fullmatch(text)
        if match:
            host = match["v6"] or match["v4"] or "::"
            port = int(match["port6"] or match["port"] or port)

        address = parse_ip(host)
        if address is None or port > 65535:
            raise ValueError(f'{text!r} is not IP:port, such as "127.0.0.1:10249" or ":10249"')
        return f"{bracketed(address[1])}:{port}"


def parse_duration(text: str) -> float:
    """Convert a Go duration such as ``1m30s``, ``500ms`` or ``0`` to seconds.

    Raises:
        ValueError: The duration is malformed, negative, or over Go's limit of about 292 years.
    """
    text = text.removeprefix("+")
    if text in {"0", "-0", "-0s"}:
        return 0.0
    parts = _DURATION_PART.findall(text)
    if not parts or "".join(map("".join, parts)) != text:
        raise ValueError(f'{text!r} is not a duration such as "30s", "1m30s" or "500ms"')
    seconds = float(sum(Decimal(number) * _SECONDS_PER_UNIT[unit] for number, unit in parts))
    if seconds >= _MAX_DURATION_SECONDS:
        raise ValueError(f"{text!r} is longer than 292 years")
    return seconds


def format_duration(seconds: float) -> str:
    """Return a duration as Go prints it: ``24h0m0s``, ``1.5s``, ``20ms``, ``0s``."""
    for unit in ("ms", "us", "ns"):
        if float(_SECONDS_PER_UNIT[unit]) <= seconds < 1:
            return f"{seconds / float(_SECONDS_PER_UNIT[unit]):.12g}{unit}"

    minutes, rest = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    text = f"{round(rest, 9):.12g}s"
    if hours or minutes:
        text = f"{minutes:.0f}m{text}"
    return f"{hours:.0f}h{text}" if hours else text


def as_text(value: object) -> str:
    """Format a setting's parsed value in flag syntax. Floats are treated as durations."""
    if isinstance(value, tuple):
        return ",".join(as_text(item) for item in value)
    if isinstance(value, float):
        return format_duration(value)
    if isinstance(value, bool):
        return str(value).lower()
    return str(getattr(value, "value", value))  # unwrap enum members


def cidrs(*keywords: str, allow_ips: bool = False) -> ValueType:
    """Return a parameter type that parses comma-separated CIDRs into a tuple.

    Each of ``keywords``, such as ``none``, is accepted in place of the whole list. With
    ``allow_ips``, an IP stands for the CIDR that contains only that IP.
    """
    parse = _parse_ip_or_cidr if allow_ips else parse_cidr
    expected = 'a CIDR such as "10.244.0.0/16"'
    if allow_ips:
        expected = f"an IP address or {expected}"
    if keywords:
        expected += f" ({' or '.join(keywords)} can replace the whole list)"

    def read(text: str) -> tuple[str, ...]:
        if text in keywords:
            return (text,)
        return tuple(_parse(parse, word, expected)[1] for word in _split_commas(text))

    return ValueType("CIDRs", read, is_list=True)


def cidrs_and_keywords(*keywords: str) -> ValueType:
    """Return a parameter type for a comma-separated list that may mix CIDRs and ``keywords``."""
    expected = f'a CIDR such as "192.0.2.0/24", or one of {", ".join(keywords)}'

    def read_word(word: str) -> str:
        return word if word in keywords else _parse(parse_cidr, word, expected)[1]

    return ValueType("CIDRs", lambda text: tuple(map(read_word, _split_commas(text))), is_list=True)


def _parse_ip_or_cidr(text: str) -> tuple[Family, str] | None:
    if parsed := parse_ip(text):
        family, ip = parsed
        return family, f"{ip}/{family.host_bits}"
    return parse_cidr(text)


def _split_commas(text: str) -> list[str]:
    return [word.strip() for word in text.split(",") if word.strip()]


def _parse[T](parse: Callable[[str], T | None], text: str, expected: str) -> T:
    value = parse(text)
    if value is None:
        raise ValueError(f"{text!r} is not {expected}")
    return value


def _parse_address(text: str) -> str:
    return _parse(parse_ip, text, "an IP address")[1]


def _parse_addresses(text: str) -> tuple[str, ...]:
    parsed = [_parse(parse_ip, word, "an IP address") for word in _split_commas(text)]
    if len(dict(parsed)) < len(parsed):
        raise ValueError("more than one value for an IP family")
    return tuple(ip for _, ip in parsed)


def _parse_families(text: str) -> tuple[Family, ...]:
    by_name = {family.value.lower(): family for family in Family}
    words = [] if text == "auto" else _split_commas(text.lower())
    return tuple(_parse(by_name.get, word, "auto, IPv4 or IPv6") for word in dict.fromkeys(words))


def _parse_node_name(text: str) -> str:
    name = text.lower()  # as kube-proxy does
    if name and not (_NODE_NAME.fullmatch(name) and len(name) <= 253):
        raise ValueError(f"{text!r} is not a node name (letters, digits, '-' and '.')")
    return name


def _parse_interface(text: str) -> str:
    if len(text) > 15 or re.search(r"[/\s]", text):
        raise ValueError(f"{text!r} is not an interface name (at most 15 characters, no '/')")
    return text


def _parse_url(text: str) -> str:
    text = without_userinfo(text)  # never sent to the server, and must not be displayed
    if text and "://" not in text:  # client-go also accepts host:port
        text = f"https://{text}"
    parts = urllib.parse.urlsplit(text)
    if text and not (parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0):
        raise ValueError(f'{text!r} is not a URL such as "https://192.0.2.10:6443"')
    return text.rstrip("/")


def _parse_positive_duration(text: str) -> float:
    if not (seconds := parse_duration(text)):
        raise ValueError("the duration must be longer than 0")
    return seconds


TEXT = ValueType("text", str)
NODE_NAME = ValueType("name", _parse_node_name)
INTERFACE = ValueType("interface", _parse_interface)
URL = ValueType("URL", _parse_url)
DURATION = ValueType("duration", parse_duration)
DURATION_OR_AUTO = ValueType(
    "duration", lambda text: text if text == "auto" else parse_duration(text)
)
POSITIVE_DURATION = ValueType("duration", _parse_positive_duration)
ADDRESS = ValueType("IP", _parse_address)
ADDRESSES = ValueType("IPs", _parse_addresses, is_list=True)
PATHS = ValueType("paths", lambda text: tuple(_split_commas(text)), is_list=True)
FAMILIES = ValueType("families", _parse_families, is_list=True)
