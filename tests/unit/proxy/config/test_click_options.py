"""Tests for exposing settings as Click options, and for parsing and formatting their values."""

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from agent.addresses import split_endpoint
from agent.proxy.config.click_options import SETTINGS
from agent.proxy.config.loader import LoadedConfig, load, settings_options
from agent.proxy.config.value_types import as_text, format_duration, parse_duration


@click.command()
@settings_options()
@click.option("--other")
def command(loaded: LoadedConfig, other: str) -> None:
    """Print one setting and the command's own option, so that a test can check both."""
    click.echo(f"{loaded.config.iptables.masquerade_all} {other}")


def test_a_command_receives_the_configuration() -> None:
    """All settings arrive in a single ``LoadedConfig``, alongside the command's own options."""
    result = CliRunner().invoke(command, ["--masquerade-all", "--other", "x"])
    assert result.output == "True x\n"


def test_help_lists_the_flag_env_var_and_default_of_every_setting() -> None:
    output = CliRunner().invoke(command, ["--help"], terminal_width=1000).output
    for setting in SETTINGS.values():
        for text in (setting.opts[0], setting.envvar[0], setting.default):
            assert text in output


@pytest.mark.parametrize(
    ("arguments", "key", "value"),
    [
        (["--masquerade-all"], "iptables.masqueradeAll", True),
        (["--masquerade-all=false"], "iptables.masqueradeAll", False),
        (["--masquerade-all", "--dispatch", "flat"], "iptables.masqueradeAll", True),
        (["--node-name", "a"], "hostnameOverride", "a"),
        (["--master", "https://192.0.2.1"], "apiServer", "https://192.0.2.1"),
        (["-v", "4"], "logging.verbosity", 4),
        (["-v4"], "logging.verbosity", 4),
        (["--v=4"], "logging.verbosity", 4),
        (["--log-format", "json"], "logging.format", "json"),
        (["--manifests=a,b", "--manifests", "c"], "manifests", ("a", "b", "c")),
    ],
)
def test_flags_work_as_in_kube_proxy(arguments: list[str], key: str, value: object) -> None:
    """Flags can have aliases, boolean flags need no value, and list flags can be repeated."""
    assert load(*arguments).values[key] == value


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("tlsServerName", " a b ", "a b"),
        ("hostnameOverride", "Node-A.Example", "node-a.example"),
        ("detectLocal.bridgeInterface", "cni0", "cni0"),
        ("apiServer", "https://192.0.2.10:6443/", "https://192.0.2.10:6443"),
        ("apiServer", "https://[2001:db8::1]:6443", "https://[2001:db8::1]:6443"),
        ("apiReadTimeout", "1m30s", 90.0),
        ("conntrack.udpTimeout", "0", 0.0),
        ("healthzBindAddress", "", ""),
        ("healthzBindAddress", "0.0.0.0:1", "0.0.0.0:1"),
        ("healthzBindAddress", "127.0.0.1", "127.0.0.1:10256"),
        ("healthzBindAddress", "2001:db8::1", "[2001:db8::1]:10256"),
        ("healthzBindAddress", "[::1]", "[::1]:10256"),
        ("healthzBindAddress", "[::]:80", "[::]:80"),
        ("healthzBindAddress", ":80", "[::]:80"),
        ("healthzBindAddress", "127.0.0.1:0", "127.0.0.1:0"),
        ("nodeIP", "192.0.2.010,2001:DB8::0:1", ("192.0.2.10", "2001:db8::1")),
        ("clusterCIDR", "10.244.0.7/16, fd00::/48", ("10.244.0.0/16", "fd00::/48")),
        ("nodePortAddresses", "192.0.2.0/24,198.51.100.0/24", ("192.0.2.0/24", "198.51.100.0/24")),
        ("nodePortAddresses", "primary,localhost,all", ("primary", "localhost", "all")),
        ("nodePortAddresses", "primary,192.0.2.7/24", ("primary", "192.0.2.0/24")),
        ("apiServer", "192.0.2.10:6443", "https://192.0.2.10:6443"),
        ("ipFamilies", "auto", ()),
    ],
)
def test_values_are_normalized(key: str, text: str, value: object) -> None:
    """Formatting a normalized value and parsing it again must also yield the same value."""
    flag = SETTINGS[key].opts[0]
    assert load(f"{flag}={text}").values[key] == value
    assert load(f"{flag}={as_text(value)}").values[key] == value


@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("tlsServerName", "a\nb", "contains control characters"),
        ("hostnameOverride", "node_a", "is not a node name"),
        ("hostnameOverride", "a" * 254, "is not a node name"),
        ("detectLocal.bridgeInterface", "sixteen-letters-", "is not an interface name"),
        ("detectLocal.bridgeInterface", "a/b", "is not an interface name"),
        ("apiServer", "https://", "is not a URL"),
        ("apiServer", "https://host:port", "Port could not be cast"),
        ("apiServer", "ftp://host", "is not a URL"),
        ("dispatch", "c", "is not one of 'auto', 'flat', 'tree'"),
        ("iptables.masqueradeAll", "perhaps", "is not a valid boolean"),
        ("iptables.masqueradeBit", "32", "32 is not in the range"),
        ("iptables.masqueradeBit", "1.5", "is not a valid integer"),
        ("iptables.syncPeriod", "30", 'is not a duration such as "30s"'),
        ("iptables.syncPeriod", "-1s", "is not a duration"),
        ("iptables.syncPeriod", "0s", "must be longer than 0"),
        ("healthzBindAddress", "localhost:80", "is not IP:port"),
        ("healthzBindAddress", "80", "is not IP:port"),
        ("healthzBindAddress", "::1:80443", "is not IP:port"),
        ("healthzBindAddress", "127.0.0.1:65536", "is not IP:port"),
        ("healthzBindAddress", "127.0.0.1:", "is not IP:port"),
        ("healthzBindAddress", "[::1]80x", "is not IP:port"),
        ("nodeIP", "192.0.2.1,192.0.2.2", "more than one value for an IP family"),
        ("nodeIP", "192.0.2.256", "'192.0.2.256' is not an IP address"),
        ("nodePortAddresses", "192.0.2.0", "is not a CIDR"),
        ("nodePortAddresses", "primary,local", "or one of primary, localhost, all"),
        ("ipFamilies", "IPv5", "'ipv5' is not auto, IPv4 or IPv6"),
    ],
)
def test_error_for_an_invalid_value_names_the_flag_and_the_problem(
    key: str, text: str, message: str
) -> None:
    flag = SETTINGS[key].opts[0]
    with pytest.raises(click.UsageError) as error:
        load(f"{flag}={text}")
    assert flag in error.value.format_message()
    assert message in error.value.format_message()


def test_a_bind_address_is_split_into_host_and_port() -> None:
    """An IPv6 host is returned without its brackets."""
    assert split_endpoint("0.0.0.0:10256") == ("0.0.0.0", 10256)
    assert split_endpoint("[::1]:10249") == ("::1", 10249)


@pytest.mark.parametrize(
    "text",
    [
        *("0.0125h", "0.75m", "45s", "45000ms", "45000000us", "45000000000ns"),
        *("45000000\N{MICRO SIGN}s", "45000000\N{GREEK SMALL LETTER MU}s"),
        *(".75m", "45.s"),
        *("0h0m45s", "15s0.5m", "20s25s"),
    ],
)
def test_a_duration_is_a_sum_of_decimal_numbers_with_units(text: str) -> None:
    """Every case spells 45 seconds in Go's duration syntax, which kube-proxy's flags use."""
    assert parse_duration(text) == 45.0


def test_a_zero_duration_needs_no_unit() -> None:
    assert parse_duration("0") == parse_duration("0m") == 0.0


@pytest.mark.parametrize(
    "text", ["45", "2w", "-45s", "45 s", "45s ", "ms", "1h.m", "", f"{300 * 8760}h", "9" * 5000]
)
def test_invalid_durations_are_rejected(text: str) -> None:
    """A duration is invalid if it is malformed, negative, or over Go's maximum of 292 years."""
    with pytest.raises(ValueError, match=r"is not a duration|is longer than"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0, "0s"),
        (30.0, "30s"),
        (90.0, "1m30s"),
        (86400.0, "24h0m0s"),
        (3600.5, "1h0m0.5s"),
        (1.25, "1.25s"),
        (0.5, "500ms"),
        (0.0000015, "1.5us"),
        (0.000000008, "8ns"),
    ],
)
def test_durations_are_formatted_as_in_go(seconds: float, text: str) -> None:
    """The format is that of Go's ``Duration.String``, except that microseconds are spelled "us"."""
    assert format_duration(seconds) == text


@given(st.integers(min_value=0, max_value=10**15))
def test_durations_round_trip_through_formatting(microseconds: int) -> None:
    seconds = microseconds / 10**6
    assert parse_duration(format_duration(seconds)) == pytest.approx(seconds, rel=1e-12)
