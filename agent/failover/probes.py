"""Results of failover probes, and the choice of witness nodes.

A probe is a ping or TCP connection attempt that checks whether a node is alive. When one fails, the
problem may lie with the target or with this node's own link. A *witness* is another node that is
probed at the same time to tell the two apart.
"""

from __future__ import annotations

import enum
import random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

#: Number of nodes sampled at random each time witnesses are needed.
_SAMPLE_SIZE = 3


class ProbeResult(enum.Enum):
    """The outcome of probing one IP address."""

    #: The target sent an echo reply, a SYN-ACK or an RST.
    REPLIED = enum.auto()
    #: The probe timed out, or the network reported the target as unreachable.
    NO_REPLY = enum.auto()
    #: A local error, such as running out of file descriptors. This says nothing about the target.
    NOT_SENT = enum.auto()


def choose_witnesses(candidates: Collection[str], last_replied: str | None) -> set[str]:
    """Pick up to four witnesses from the node names in ``candidates``.

    Up to three are chosen at random. The node that replied most recently is added if it is a
    candidate: when most of the cluster is down, a random sample could miss every live node.
    """
    witnesses = set(random.sample(list(candidates), min(_SAMPLE_SIZE, len(candidates))))
    if last_replied is not None and last_replied in candidates:
        witnesses.add(last_replied)
    return witnesses
