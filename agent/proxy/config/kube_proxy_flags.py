"""kube-proxy flags that don't correspond to an onenth setting.

Declaring them lets onenth accept any kube-proxy 1.37 command line, as well as older flags that
distributions still pass. A test checks them against ``kube-proxy --help``.
"""

import pathlib
from typing import Any

import click

from agent.proxy.config.value_types import GoInteger

#: ``click.Option`` arguments for a Go-style boolean, which accepts ``--flag`` or ``--flag=false``.
OPTIONAL_VALUE: dict[str, Any] = {"is_flag": False, "flag_value": "true"}

_IGNORED_VALUE_FLAGS = (
    *("boot-id-file", "machine-id-file", "config-sync-period", "oom-score-adj"),
    *("ipvs-exclude-cidrs", "ipvs-tcp-timeout", "ipvs-tcpfin-timeout", "ipvs-udp-timeout"),
    *("kube-api-burst", "kube-api-content-type", "kube-api-qps"),
    *("log-flush-frequency", "log-json-info-buffer-size", "log-text-info-buffer-size", "vmodule"),
    "show-hidden-metrics-for-version",
    # Only in older versions:
    *("log-backtrace-at", "log-dir", "log-file", "log-file-max-size", "stderrthreshold"),
    *("conntrack-max", "proxy-port-range", "resource-container", "udp-timeout"),
)
_IGNORED_BOOLEAN_FLAGS = (
    *("ipvs-strict-arp", "log-json-split-stream", "log-text-split-stream", "profiling"),
    # Only in older versions:
    *("add-dir-header", "alsologtostderr", "logtostderr", "one-output", "skip-headers"),
    *("skip-log-headers", "cleanup-ipvs"),
)

#: Flags that are accepted but have no effect, other than a warning.
IGNORED_FLAGS = (
    *(click.Option([f"--{name}"], hidden=True) for name in _IGNORED_VALUE_FLAGS),
    *(
        click.Option([f"--{name}"], hidden=True, **OPTIONAL_VALUE)
        for name in _IGNORED_BOOLEAN_FLAGS
    ),
)

#: As in kube-proxy, the flag can be repeated, and each value is a list such as ``A=true,B=false``.
FEATURE_GATES_FLAG = click.Option(["--feature-gates"], multiple=True, hidden=True)
#: Turning this gate off protects a cluster against CVE-2020-8554 (KEP-5707).
EXTERNAL_IPS_GATE = "AllowServiceExternalIPs"
#: With this gate, kube-proxy's nftables mode serves a loopback CIDR. It is on by default from 1.38.
LOCALHOST_GATE = "KubeProxyNFTablesLocalhostNodePorts"
#: The feature gates that have an effect, by their KubeProxyConfiguration keys.
GATES = {f"featureGates.{name}": name for name in (EXTERNAL_IPS_GATE, LOCALHOST_GATE)}

#: Flags that only apply with ``--proxy-mode=ipvs``, indexed by their KubeProxyConfiguration keys.
IPVS_FLAGS = {
    "ipvs.scheduler": click.Option(["--ipvs-scheduler"], hidden=True),
    "ipvs.syncPeriod": click.Option(["--ipvs-sync-period"], hidden=True),
    "ipvs.minSyncPeriod": click.Option(["--ipvs-min-sync-period"], hidden=True),
}

#: Deprecated flags that supply the port when the matching ``--*-bind-address`` is a bare IP.
#: ``is_eager`` makes click parse them first, so that the port is known when it parses the address.
DEPRECATED_PORT_FLAGS = tuple(
    click.Option([flag], type=GoInteger(0, 65535), default=None, hidden=True, is_eager=True)
    for flag in ("--healthz-port", "--metrics-port")
)

#: Flags that make ``onenth run`` perform a one-off action instead of running the agent.
ACTION_FLAGS = (
    click.Option(
        ["--cleanup"],
        type=click.BOOL,
        default=False,
        help="Run 'onenth cleanup' and exit.",
        **OPTIONAL_VALUE,
    ),
    click.Option(
        ["--init-only"],
        type=click.BOOL,
        default=False,
        help="Run 'onenth init' and exit.",
        **OPTIONAL_VALUE,
    ),
    click.Option(
        ["--version"],
        default="false",
        metavar="BOOLEAN",
        help="Print the version and exit.",
        **OPTIONAL_VALUE,
    ),
    click.Option(
        ["--write-config-to"],
        type=click.Path(dir_okay=False, path_type=pathlib.Path),
        help="Write the settings to a configuration file and exit.",
    ),
)
