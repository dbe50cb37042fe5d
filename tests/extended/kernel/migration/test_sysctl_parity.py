"""kube-proxy and onenth set the same sysctls from the same configuration file.

Each proxy runs with ``--init-only`` in its own network namespace. The conntrack limit and hash size
aren't namespaced, so to protect the host, each proxy sees plain files mounted over those settings.

The intentional differences between the two proxies are listed in
docs/differences.md.
"""

import contextlib
import os
import stat
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.sysctl import ROOT
from tests.support import programs
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import Host

Sysctls = dict[str, str]
Compare = Callable[..., tuple[Sysctls, Sysctls]]

UDP_TIMEOUT = "net/netfilter/nf_conntrack_udp_timeout"
CORES = os.sysconf("SC_NPROCESSORS_ONLN")
#: A shell script that mounts the files in directory ``$0`` over the global conntrack settings, and
#: then runs its arguments. It runs under ``sh -e``, so a failed mount aborts it.
WITH_FAKE_GLOBALS = """
mount --bind "$0/max" /proc/sys/net/netfilter/nf_conntrack_max
mount --bind "$0/hashsize" /sys/module/nf_conntrack/parameters/hashsize
mount --bind "$0/hashsize" /proc/sys/net/netfilter/nf_conntrack_buckets
exec "$@"
"""


def read_sysctls() -> Sysctls:
    """Return the writable sysctls of the calling thread's network namespace."""
    sysctls = {}
    for path in ROOT.glob("net/**/*"):
        with contextlib.suppress(OSError):  # directories and write-only entries
            if path.stat().st_mode & stat.S_IWUSR:
                sysctls[str(path.relative_to(ROOT))] = path.read_text("ascii").strip()
    return sysctls


def changed_sysctls(host: Host, command: list[str], settings: dict[str, Any]) -> Sysctls:
    """Run a proxy with ``--init-only``, and return the network sysctls that it changed.

    The result always includes the conntrack limit (``max``) and hash table size (``hashsize``).
    """
    directory, namespace = host.directory, host.namespace
    config = KubeProxy(namespace, directory, host.api, settings=settings).config
    for name, value in {"max": "100000", "hashsize": "16384"}.items():
        (directory / name).write_text(f"{value}\n", "ascii")
    isolation = ["unshare", "--mount", "sh", "-ec", WITH_FAKE_GLOBALS, str(directory)]
    environment = ["env", f"PATH={config.parent}:{programs.search_path()}"]

    before = namespace.call(read_sysctls)
    namespace.run([*isolation, *environment, *command, "--init-only", f"--config={config}"])
    changed = dict(namespace.call(read_sysctls).items() - before.items())
    sizes = {name: (directory / name).read_text("ascii").strip() for name in ("max", "hashsize")}
    return changed | sizes


@pytest.fixture(name="run_both")
def _run_both(make_namespace: Callable[[], Namespace], tmp_path: Path) -> Compare:
    """Return a function that runs kube-proxy and onenth, and returns the sysctls each changed."""

    def run_both(settings: dict[str, Any]) -> tuple[Sysctls, Sysctls]:
        with (
            Host(make_namespace(), tmp_path / "first") as first,
            Host(make_namespace(), tmp_path / "second") as second,
        ):
            return (
                changed_sysctls(first, [programs.require("kube-proxy")], settings),
                changed_sysctls(second, [sys.executable, "-m", "agent", "run"], settings),
            )

    return run_both


def differences(kube_proxy: Sysctls, onenth: Sysctls) -> dict[str, tuple[str | None, str | None]]:
    """Map each differing sysctl to its kube-proxy and onenth values; None means unchanged."""
    names = dict(kube_proxy.items() ^ onenth.items())
    return {name: (kube_proxy.get(name), onenth.get(name)) for name in names}


@pytest.mark.parametrize(
    ("settings", "limit"),
    [
        pytest.param({"conntrack": {"maxPerCore": 100, "min": None}}, "131072", id="defaults"),
        pytest.param(
            {"mode": "nftables", "conntrack": {"maxPerCore": 100, "min": 3_000_000}},
            "3000000",
            id="nftables with a large minimum",
        ),
        pytest.param(
            {
                "iptables": {"localhostNodePorts": False},
                "conntrack": {
                    "maxPerCore": 1_000_000 // CORES,
                    "tcpEstablishedTimeout": "200h",
                    "tcpCloseWaitTimeout": "20s",
                    "tcpBeLiberal": True,
                    "udpTimeout": "45.5s",
                    "udpStreamTimeout": "5m",
                },
            },
            str(1_000_000 // CORES * CORES),
            id="everything set",
        ),
        pytest.param(
            {
                "nodePortAddresses": ["primary"],
                "conntrack": {
                    "maxPerCore": 0,
                    "min": 500_000,
                    "tcpEstablishedTimeout": "0s",
                    "tcpCloseWaitTimeout": "0s",
                },
            },
            "100000",
            id="everything disabled",
        ),
    ],
)
def test_both_proxies_set_the_same_sysctls(
    run_both: Compare, settings: dict[str, Any], limit: str
) -> None:
    kube_proxy, onenth = run_both(settings)
    assert onenth == kube_proxy
    assert onenth["max"] == limit


def test_sysctls_differ_as_documented(run_both: Compare) -> None:
    """Unlike kube-proxy, onenth never shrinks the conntrack table or rounds a timeout down to zero.

    Like kube-proxy, it leaves ``route_localnet`` off for a loopback CIDR in nftables mode.
    """
    settings = {
        "mode": "nftables",
        "nodePortAddresses": ["127.0.0.0/8"],
        "conntrack": {"maxPerCore": 1, "min": 8000, "udpTimeout": "500ms"},
    }
    assert differences(*run_both(settings)) == {
        "max": ("8000", "100000"),
        UDP_TIMEOUT: ("0", "1"),
    }
