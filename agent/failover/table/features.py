"""Kernel features that failover can run without, and what is lost when each is missing."""

import enum

from agent.errors import KernelError


class Feature(enum.Enum):
    """An optional feature. The value is the message to show if it is missing."""

    TIMEOUTS = (
        "this kernel has no CONFIG_NF_CONNTRACK_TIMEOUT, so unanswered SYNs keep going to the same"
        " endpoint until it is ejected or removed; refused connections are still retried"
    )
    REJECT = (
        "this kernel has no CONFIG_NFT_REJECT, so connections to dead endpoints are not reset"
        " and TCP clients don't skip silent endpoints"
    )
    RAW_SOCKETS = (
        "the agent has no NET_RAW capability, so connections to dead endpoints are not reset"
        " and nodes are probed only on TCP port 10250"
    )


class MissingFeatureError(KernelError):
    """The kernel rejected failover's nftables rules, but may accept them without ``feature``."""

    def __init__(self, message: str, feature: Feature) -> None:
        super().__init__(message)
        self.feature = feature
