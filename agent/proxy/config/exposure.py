"""Work out the defaults of the settings that expose a node.

External IPs let any namespace intercept any address (CVE-2020-8554), and node ports on 127.0.0.1
need the ``route_localnet`` sysctl (CVE-2020-8558). Both are off unless the user asks for them. A
KubeProxyConfiguration asks for whatever kube-proxy would serve with it, so that a migration changes
nothing for clients.

``values`` and ``sources`` map each setting's key to its value and to where that value came from.
Both are modified in place.
"""

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import click

from agent.addresses import WILDCARDS, Family, is_loopback, parse_cidr
from agent.proxy.config.click_options import SETTINGS, Source
from agent.proxy.config.config_file import FileContent
from agent.proxy.config.kube_proxy_flags import EXTERNAL_IPS_GATE, GATES, LOCALHOST_GATE
from agent.proxy.config.settings import IPVS, NONE
from agent.proxy.state.node import (
    ALL,
    LOCALHOST,
    PRIMARY,
    NodeSettings,
    is_explicit_loopback,
    needs_route_localnet,
)

_EXTERNAL_IPS = "allowedExternalIPs"
_LOCALHOST = "iptables.localhostNodePorts"
_ADDRESSES = "nodePortAddresses"


class Gate(NamedTuple):
    """The value that one of kube-proxy's feature gates was given, and where."""

    is_on: bool
    source: Source


def read_gates(flags: Sequence[str], file: FileContent) -> tuple[dict[str, Gate], list[str]]:
    """Return the feature gates that are set, and a message for each one that has no effect.

    ``flags`` holds the values of ``--feature-gates``, which override the file.
    """
    texts: dict[str, tuple[str, Source]] = {
        name: (file.values[key], "file") for key, name in GATES.items() if key in file.values
    }
    ignored = []
    for entry in filter(None, ",".join(flags).split(",")):
        name, _, value = entry.partition("=")
        if name.strip() in GATES.values():
            texts[name.strip()] = value, "flag"
        else:
            ignored.append(f"--feature-gates={entry}: not supported by onenth")

    gates = {}
    for name, (text, source) in texts.items():
        try:
            gates[name] = Gate(click.BOOL(text), source)
        except click.BadParameter as error:
            raise click.BadParameter(error.message, param_hint=f"feature gate {name}") from error
    return gates, ignored


def apply_external_ip_defaults(
    gates: Mapping[str, Gate], file: FileContent, values: dict[str, Any], sources: dict[str, Source]
) -> list[str]:
    """Apply kube-proxy's feature gate for external IPs, which is on in a file that omits it.

    If the gate is on, ``allowedExternalIPs`` defaults to ``all``. If it is off, no IP is allowed,
    whatever that setting says. Returns a message for each value that has no effect.
    """
    # click treats an empty variable as unset, which must not bring back a default of ``all``.
    if sources[_EXTERNAL_IPS] == "default" and SETTINGS[_EXTERNAL_IPS].envvar[0] in os.environ:
        sources[_EXTERNAL_IPS] = "env"
    if EXTERNAL_IPS_GATE not in gates and not file.is_kube_proxy:
        return []

    is_allowed, source = gates.get(EXTERNAL_IPS_GATE, Gate(is_on=True, source="file"))
    ignored = []
    if not is_allowed and values[_EXTERNAL_IPS] != (NONE,):
        ignored.append(f"{_EXTERNAL_IPS}: overridden by feature gate {EXTERNAL_IPS_GATE}=false")
    if not is_allowed or sources[_EXTERNAL_IPS] == "default":
        values[_EXTERNAL_IPS] = (ALL,) if is_allowed else (NONE,)
        sources[_EXTERNAL_IPS] = source
    return ignored


def open_unlisted_families(
    file: FileContent, values: dict[str, Any], sources: dict[str, Source]
) -> None:
    """Spell out the addresses that a kube-proxy file's ``nodePortAddresses`` leaves open.

    kube-proxy doesn't restrict an IP family without a CIDR, nor that of a loopback ``bindAddress``.
    """
    listed = values[_ADDRESSES]
    if not file.is_kube_proxy or sources[_ADDRESSES] != "file" or not listed:
        return
    restricted = {parsed[0] for parsed in map(parse_cidr, listed) if parsed}
    if not {PRIMARY, LOCALHOST, ALL}.isdisjoint(listed):
        restricted = set(Family)
    if listed == (PRIMARY,) and is_loopback(values["bindAddress"]):
        restricted.remove(Family.of(values["bindAddress"]))
    families = values["ipFamilies"] or Family
    values[_ADDRESSES] += tuple(
        f"{WILDCARDS[each]}/0" for each in families if each not in restricted
    )


def apply_localhost_default(
    gates: Mapping[str, Gate],
    file: FileContent,
    values: dict[str, Any],
    sources: dict[str, Source],
    *,
    is_ipvs: bool,
) -> list[str]:
    """Turn on node ports on 127.0.0.1 if other settings ask for them, unless they are forbidden.

    ``is_ipvs`` says whether the mode in ``values`` is a replacement for ipvs mode. Returns a
    message for each value that has no effect.
    """
    is_nftables = file.values.get("mode") == "nftables"
    gate = gates.get(LOCALHOST_GATE)
    is_served = is_nftables and gate is not None and gate.is_on
    if _has_idle_loopback_cidr(file, values, sources) and not is_served:
        values[_LOCALHOST], sources[_LOCALHOST] = False, "default"
        # The file doesn't tell which version reads it, and so whether the gate defaults to on.
        reason = (
            "kube-proxy 1.38 serves a loopback CIDR in nftables mode, but older versions don't"
            if is_nftables and gate is None
            else f"kube-proxy doesn't serve a loopback CIDR in {file.values['mode']} mode"
        )
        return [f"{_ADDRESSES}: {reason}; to serve node ports on 127.0.0.1, add {LOCALHOST}"]
    if sources[_LOCALHOST] != "default":
        return []

    # kube-proxy serves 127.0.0.1 only in iptables mode, and only if the addresses include it.
    modes = {file.values.get("mode", "iptables"), values["mode"]}
    is_kube_proxy_iptables = file.is_kube_proxy and modes == {"iptables"} and not is_ipvs
    if_enabled = NodeSettings("", localhost_node_ports=True, node_port_addresses=values[_ADDRESSES])
    if is_explicit_loopback(values[_ADDRESSES]):
        values[_LOCALHOST], sources[_LOCALHOST] = True, sources[_ADDRESSES]
    elif is_kube_proxy_iptables and needs_route_localnet(Family.V4, if_enabled):
        values[_LOCALHOST], sources[_LOCALHOST] = True, "file"
    return []


def _has_idle_loopback_cidr(
    file: FileContent, values: dict[str, Any], sources: dict[str, Source]
) -> bool:
    """Return whether only a CIDR asks for 127.0.0.1, in a mode where kube-proxy may ignore it.

    It always ignores the file's ``iptables.localhostNodePorts`` in those modes.
    """
    return (
        file.is_kube_proxy
        and file.values.get("mode") in {IPVS, "nftables"}
        and sources[_ADDRESSES] == "file"
        and sources[_LOCALHOST] in {"file", "default"}
        and LOCALHOST not in values[_ADDRESSES]
        and is_explicit_loopback(values[_ADDRESSES])
    )
