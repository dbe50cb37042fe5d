"""The DNS settings in a KubeletConfiguration."""

from __future__ import annotations

import msgspec

from agent.cluster.objects import Struct


class KubeletDns(Struct, frozen=True):
    """The DNS servers and cluster domain that a kubelet gives its pods; None or "" if unknown."""

    servers: list[str] | None = msgspec.field(default=None, name="clusterDNS")
    cluster_domain: str = ""

    @property
    def domain(self) -> str:
        """The cluster domain without leading or trailing dots, defaulting to ``cluster.local``."""
        return self.cluster_domain.strip(".") or "cluster.local"
