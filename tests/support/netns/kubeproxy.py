"""Run the real kube-proxy in a network namespace, with the same test interface as the agent."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS
from tests.support import programs
from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig
from tests.support.netns.running import KUBE_PROXY, RunningAgent
from tests.support.objects import FAMILIES, NODE
from tests.support.wait import DEADLINE, until

#: The base configuration, which tests can override with the ``settings`` argument.
_BASE_CONFIG: dict[str, Any] = {
    "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
    "kind": "KubeProxyConfiguration",
    "hostnameOverride": NODE,
    "clusterCIDR": ",".join(CLUSTER_CIDRS),
    # Sync as soon as possible. kube-proxy would treat 0s as unset and default to one second.
    "iptables": {"minSyncPeriod": "1ms"},
    "nftables": {"minSyncPeriod": "1ms"},
    # Don't resize the conntrack table, which all network namespaces on the machine share.
    "conntrack": {"maxPerCore": 0, "min": 0},
    "oomScoreAdj": 0,
}


class KubeProxy(RunningAgent):
    """A kube-proxy process in any proxy mode. Its rules stay in the kernel after it stops.

    Attributes:
        config: The path of its KubeProxyConfiguration file.
    """

    def __init__(
        self,
        namespace: Namespace,
        directory: Path,
        source: FakeAPIServer | Path,
        *,
        backend: str = "nft",
        mode: str = "iptables",
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        """Write the configuration without starting kube-proxy.

        Args:
            namespace: The network namespace to run in.
            directory: Where to create a ``kube-proxy`` subdirectory for the log and configuration.
            source: A fake API server, or the path of a kubeconfig.
            backend: The iptables backend, ``nft`` or ``legacy``.
            mode: The proxy mode: ``iptables``, ``nftables`` or ``ipvs``.
            settings: KubeProxyConfiguration fields to merge into the base configuration.
        """
        self._program = programs.require("kube-proxy")
        if mode == "ipvs":
            programs.require("ipset")
        self._mode = mode
        directory /= "kube-proxy"
        directory.mkdir(parents=True)
        super().__init__(
            namespace, directory, None, backend=backend if mode == "iptables" else KUBE_PROXY
        )
        _link_iptables(directory, backend)
        if isinstance(source, FakeAPIServer):
            source = write_kubeconfig(directory / "kubeconfig", source)
        connection = {"kubeconfig": str(source), "contentType": "application/json"}
        config: dict[str, Any] = _BASE_CONFIG | {"mode": mode, "clientConnection": connection}
        for key, value in (settings or {}).items():
            config[key] = config.get(key, {}) | value if isinstance(value, dict) else value
        self.config = directory / "config.yaml"
        self.config.write_text(yaml.safe_dump(config), "utf-8")

    def launch(self, *, mode: str = "w") -> KubeProxy:
        """Start or restart kube-proxy. The log is truncated unless ``mode`` is "a"."""
        with self._out.open(mode) as out:
            self.process = self.namespace.popen(
                [self._program, "--config", str(self.config), "--v=2"],
                env=os.environ | {"PATH": f"{self._directory}:{programs.search_path()}"},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
            )
        self._err.touch()
        return self

    def wait_ready(self, seconds: float = DEADLINE) -> None:
        """Wait until kube-proxy has written all rules for both IP families."""
        until(self._has_synced, seconds, self.recent_log)
        if self._mode == "iptables":
            until(self._has_canaries, seconds, self.recent_log)

    def _has_synced(self) -> bool:
        assert self.running, self.recent_log()
        lines = self.get("/metrics", 10249).body.splitlines()
        # Count full syncs. In ipvs mode, every sync is full and only the general metric counts it.
        prefix = "kubeproxy_sync" if self._mode == "ipvs" else "kubeproxy_sync_full"
        counts = [
            float(line.rpartition(" ")[2])
            for line in lines
            if line.startswith(f"{prefix}_proxy_rules_duration_seconds_count")
        ]
        return len(counts) == len(FAMILIES) and all(counts)

    def _has_canaries(self) -> bool:
        """Return whether the KUBE-PROXY-CANARY chains exist.

        kube-proxy creates them independently of its syncs, so they can still be missing after the
        first sync.
        """
        return all(
            "KUBE-PROXY-CANARY" in tables.get(name, {})
            for tables in map(self.tables, FAMILIES)
            for name in ("mangle", "nat", "filter")
        )


def _link_iptables(directory: Path, backend: str) -> None:
    """Create iptables, ip6tables and their -save and -restore variants as symlinks.

    ``directory`` comes first in kube-proxy's PATH, so the links make it use ``backend``.
    """
    program = programs.require(f"xtables-{backend}-multi")
    for name in ("iptables", "ip6tables"):
        for suffix in ("", "-save", "-restore"):
            (directory / f"{name}{suffix}").symlink_to(program)
