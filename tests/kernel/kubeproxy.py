"""The real kube-proxy on a testbed's node, used like the agent.

kube-proxy is in no package of the reference systems. ``ONENTH_KUBE_PROXY`` names the program.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from typing import TYPE_CHECKING

import yaml

from agent.testbed.testbed import CLUSTER_CIDRS
from tests.fakes.apiserver import write_kubeconfig
from tests.given import given
from tests.kernel.running import KUBE_PROXY, NFTABLES, RunningAgent, until
from tests.kernel.shapes import NODE

if TYPE_CHECKING:
    from pathlib import Path

    from agent.testbed.testbed import Testbed
    from tests.fakes.apiserver import FakeAPIServer

PROGRAM = given("ONENTH_KUBE_PROXY")
#: The proxies that write nftables rules: the agent, and kube-proxy if there is one.
NFTABLES_PROXIES = (NFTABLES, KUBE_PROXY) if PROGRAM else (NFTABLES,)


class KubeProxy(RunningAgent):
    """A kube-proxy in any of its modes; its rules stay when it stops."""

    def __init__(
        self,
        bed: Testbed,
        api: FakeAPIServer,
        backend: str,
        folder: Path,
        mode: str = "iptables",
    ) -> None:
        # The ipvs mode has no partial syncs, and no metric for full ones.
        self._sync_metric = "kubeproxy_sync" if mode == "ipvs" else "kubeproxy_sync_full"
        folder /= "kube-proxy"
        folder.mkdir()
        super().__init__(
            bed.node, folder, None, backend=backend if mode == "iptables" else KUBE_PROXY
        )
        for name in ("iptables", "ip6tables"):
            for verb in ("", "-save", "-restore"):
                found = shutil.which(f"xtables-{backend}-multi", path="/usr/sbin:/sbin")
                assert found
                (folder / f"{name}{verb}").symlink_to(found)
        config = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "mode": mode,
            "hostnameOverride": NODE,
            "clusterCIDR": ",".join(CLUSTER_CIDRS),
            "clientConnection": {
                "kubeconfig": str(write_kubeconfig(folder / "kubeconfig", api)),
                "contentType": "application/json",
            },
            "iptables": {"minSyncPeriod": "0s", "syncPeriod": "30s"},
            "nftables": {"minSyncPeriod": "0s", "syncPeriod": "30s"},
            "conntrack": {"maxPerCore": 0, "min": 0},
        }
        (folder / "config.yaml").write_text(yaml.safe_dump(config), "utf-8")

    def launch(self, *, mode: str = "w") -> KubeProxy:
        """Start it, again if it has ended."""
        with self._out.open(mode) as out, self._err.open(mode) as err:
            self.process = self.namespace.popen(
                [PROGRAM, "--config", str(self._folder / "config.yaml"), "--v=2"],
                env=os.environ | {"PATH": f"{self._folder}:{os.environ['PATH']}"},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
            )
        return self

    def wait_ready(self, seconds: float = 40.0) -> None:
        """Wait until it has synced both families."""
        until(self._has_synced, seconds, lambda: self.stderr()[-3000:])

    def _has_synced(self) -> bool:
        text = self.get("/metrics", 10249).body
        counts = [
            float(line.rpartition(" ")[2])
            for line in text.splitlines()
            if line.startswith(f"{self._sync_metric}_proxy_rules_duration_seconds_count")
        ]
        return len(counts) == 2 and all(counts)
