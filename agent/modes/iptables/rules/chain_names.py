"""Names of chains, as kube-proxy gives them, so that tools and a takeover work.

A name is a prefix and the first 16 characters of base32(sha256(text)), the text being
``namespace/name:port`` (without the colon for a port without a name), the protocol in lower
case and, for an endpoint's chain, its ``ip:port``. A chain name may have 28 characters.
"""

from __future__ import annotations

import base64
import hashlib
import re

SVC = "KUBE-SVC-"
SVL = "KUBE-SVL-"
EXT = "KUBE-EXT-"
FW = "KUBE-FW-"
SEP = "KUBE-SEP-"
#: Branches of a dispatch tree (``dispatch``). Because of the prefix, a kube-proxy that
#: replaces onenth deletes them as stale chains of Services, before the chains that they jump to.
TREE = "KUBE-SVC-TREE-"

SERVICES = "KUBE-SERVICES"
EXTERNAL_SERVICES = "KUBE-EXTERNAL-SERVICES"
NODEPORTS = "KUBE-NODEPORTS"
POSTROUTING = "KUBE-POSTROUTING"
MARK_MASQ = "KUBE-MARK-MASQ"
FORWARD = "KUBE-FORWARD"
PROXY_FIREWALL = "KUBE-PROXY-FIREWALL"
#: Shared with the kubelet, which writes the same rule into it; onenth never removes it.
KUBELET_FIREWALL = "KUBE-FIREWALL"
CANARY = "KUBE-PROXY-CANARY"
#: A chain that no packet visits, in which rules are tried.
PROBE_CHAIN = "KUBE-PROXY-PROBE"

#: Without the hash, a name with one of these prefixes belongs to another program.
SERVICE_CHAIN = re.compile(r"KUBE-(?:SVC|SVL|EXT|FW|SEP)-[A-Z2-7]{16}")
_TREE_HASH = 14  # a chain's name has no room for more
_TREE_CHAIN = re.compile(rf"{TREE}[A-Z2-7]{{{_TREE_HASH}}}")


def service_hash(port_name: str, protocol: str, endpoint: str = "") -> str:
    """Return the 16 characters behind the prefix."""
    digest = hashlib.sha256(f"{port_name}{protocol}{endpoint}".encode()).digest()
    return base64.b32encode(digest[:10]).decode()


def endpoint_chain(port_name: str, protocol: str, endpoint: str) -> str:
    """Return the name of the chain of an endpoint, which is given as ``ip:port``."""
    return SEP + service_hash(port_name, protocol, endpoint)


def tree_chain(root: str, path: str) -> str:
    """Return the name of a branch below a dispatch chain. It is the same on every node."""
    return TREE + service_hash(root, path)[:_TREE_HASH]


def is_tree_chain(chain: str) -> bool:
    """Return whether the chain is a branch of a dispatch tree."""
    return _TREE_CHAIN.fullmatch(chain) is not None


def is_service_chain(chain: str) -> bool:
    """Return whether the chain belongs to one service port."""
    return SERVICE_CHAIN.fullmatch(chain) is not None
