"""Tests for choosing the HTTP proxy, if any, through which to reach the API server.

An "entry" is one item of the comma-separated NO_PROXY environment variable.
"""

import os
from unittest import mock

import pytest
from kubernetes.client import Configuration

from agent.proxy.cluster.http_proxy import configure_proxy

_PROXY = "http://gateway.test:3128"


def choose_proxy(url: str, environment: dict[str, str], proxy_url: str = "") -> str:
    """Return the proxy chosen for the API server at ``url``, or "" for a direct connection.

    ``environment`` replaces ``os.environ``, and ``proxy_url`` is the kubeconfig's proxy-url.
    """
    configuration = Configuration(host=url, proxy=proxy_url, no_proxy="")
    with mock.patch.dict(os.environ, environment, clear=True):
        configure_proxy(configuration)
    return str(configuration.proxy)


def test_the_kubeconfig_proxy_overrides_the_environment() -> None:
    """As with kubectl, NO_PROXY does not apply to proxy-url."""
    environment = {"HTTPS_PROXY": "http://environment", "NO_PROXY": "*"}

    assert choose_proxy("https://a", environment, "http://kubeconfig") == "http://kubeconfig"


def is_direct(server: str, no_proxy: str) -> bool:
    """Return whether ``server`` (``host[:port]``) bypasses HTTPS_PROXY, given this NO_PROXY."""
    proxy = choose_proxy(f"https://{server}", {"HTTPS_PROXY": _PROXY, "NO_PROXY": no_proxy})
    assert proxy in {"", _PROXY}
    return not proxy


@pytest.mark.parametrize("entry", ["north.test", ".north.test", "*.north.test"])
def test_a_domain_entry_matches_its_subdomains(entry: str) -> None:
    assert is_direct("api.blue.north.test:6443", entry)
    assert not is_direct("api.far-north.test:6443", entry)
    assert not is_direct("api.north.test.invalid:6443", entry)


def test_hostnames_match_case_insensitively() -> None:
    assert is_direct("Control-Plane:6443", "control-PLANE")


@pytest.mark.parametrize(
    ("entry", "last_inside", "first_outside"),
    [
        ("172.18.0.5", "172.18.0.5", "172.18.0.6"),
        ("10.96.0.0/12", "10.111.255.255", "10.112.0.0"),
        ("fd00:96::1", "[fd00:96::1]", "[fd00:96::2]"),
        ("fd00:96::/108", "[fd00:96::f:ffff]", "[fd00:96::10:0]"),
        ("172.18.0.5/16", "172.18.255.255", "172.19.0.0"),  # as `ip address` prints it
    ],
)
def test_an_ip_or_cidr_entry_matches_exactly_its_addresses(
    entry: str, last_inside: str, first_outside: str
) -> None:
    assert is_direct(f"{last_inside}:6443", entry)
    assert not is_direct(f"{first_outside}:6443", entry)


@pytest.mark.parametrize("host", ["control-plane", "172.18.0.5", "[fd00:96::1]"])
def test_an_entry_with_a_port_matches_only_that_port(host: str) -> None:
    """An HTTPS URL without a port defaults to 443."""
    assert is_direct(f"{host}:6443", f"{host}:6443")
    assert is_direct(host, f"{host}:443")
    assert not is_direct(host, f"{host}:6443")


def test_spaces_and_invalid_entries_do_not_affect_the_other_entries() -> None:
    no_proxy = "172.18.0.0/99,,:6443,  control-plane ,"

    assert is_direct("control-plane:6443", no_proxy)
    assert not is_direct("172.18.0.5:6443", no_proxy)


@pytest.mark.parametrize("server", ["127.8.8.8:41234", "[::1]:6443", "localhost:7445"])
def test_a_loopback_server_bypasses_the_proxy(server: str) -> None:
    assert is_direct(server, "")


@pytest.mark.parametrize(
    ("url", "environment", "proxy"),
    [
        ("https://a", {}, ""),
        ("https://a", {"HTTPS_PROXY": ""}, ""),
        ("https://a", {"HTTP_PROXY": "http://p"}, ""),
        ("https://a", {"ALL_PROXY": "http://p"}, ""),
        ("https://a", {"HTTPS_PROXY": "p:3128"}, "http://p:3128"),
        ("https://a", {"HTTPS_PROXY": "https://p"}, "https://p"),
        ("https://a", {"https_proxy": "http://lower"}, "http://lower"),
        ("https://a", {"https_proxy": "http://lower", "HTTPS_PROXY": "http://p"}, "http://p"),
        ("http://a", {"HTTPS_PROXY": "http://s", "HTTP_PROXY": "http://p"}, "http://p"),
        ("https://a", {"HTTPS_PROXY": "http://p", "no_proxy": "*"}, ""),
    ],
)
def test_the_url_scheme_selects_the_proxy_variable(
    url: str, environment: dict[str, str], proxy: str
) -> None:
    """If a variable is set in both uppercase and lowercase, the uppercase one wins."""
    assert choose_proxy(url, environment) == proxy
