"""Chain names. They match kube-proxy's, so existing tools work and either proxy can take over.

A per-Service chain name is a prefix plus the first 16 characters of ``base32(sha256(text))``. The
text concatenates ``namespace/name:port`` (``namespace/name`` for an unnamed port), the lowercase
protocol and, for an endpoint chain, the endpoint's ``ip:port``. An example is
``default/web:httptcp10.0.0.1:8080``. iptables limits chain names to 28 characters.
"""

import base64
import hashlib
import re

from agent.addresses import Family

SVC = "KUBE-SVC-"
SVL = "KUBE-SVL-"
EXT = "KUBE-EXT-"
FW = "KUBE-FW-"
SEP = "KUBE-SEP-"
#: The prefix of branch chains, which split a long chain such as KUBE-SERVICES into a search tree
#: (see the ``dispatch`` module). The prefix starts with KUBE-SVC- so that if kube-proxy replaces
#: onenth, it deletes the branches as stale Service chains. Otherwise the branches would remain, and
#: kube-proxy couldn't delete any Service chain that a branch still jumps to.
TREE = "KUBE-SVC-TREE-"

SERVICES = "KUBE-SERVICES"
EXTERNAL_SERVICES = "KUBE-EXTERNAL-SERVICES"
NODEPORTS = "KUBE-NODEPORTS"
POSTROUTING = "KUBE-POSTROUTING"
MARK_MASQ = "KUBE-MARK-MASQ"
FORWARD = "KUBE-FORWARD"
PROXY_FIREWALL = "KUBE-PROXY-FIREWALL"
#: Holds the rule that keeps other hosts from reaching 127.0.0.0/8. The kubelet writes that rule
#: too, so onenth never removes this chain.
KUBELET_FIREWALL = "KUBE-FIREWALL"
CANARY = "KUBE-PROXY-CANARY"
#: A scratch chain for testing whether the kernel accepts a rule. Nothing jumps to it.
DRY_RUN_CHAIN = "KUBE-PROXY-PROBE"

#: Matches per-Service chains. A name with the same prefix but no hash belongs to another program.
_SERVICE_CHAIN = re.compile(r"KUBE-(?:SVC|SVL|EXT|FW|SEP)-[A-Z2-7]{16}")
_TREE_HASH_CHARS = 14  # the 28-character limit minus the length of the TREE prefix
_TREE_CHAIN = re.compile(rf"{TREE}[A-Z2-7]{{{_TREE_HASH_CHARS}}}")


def service_hash(port_name: str, protocol: str, endpoint: str = "") -> str:
    """Return the 16-character suffix of a chain name. ``port_name`` is ``namespace/name:port``."""
    digest = hashlib.sha256(f"{port_name}{protocol}{endpoint}".encode()).digest()
    return base64.b32encode(digest[:10]).decode()


def endpoint_chain(port_name: str, protocol: str, endpoint: str) -> str:
    """Return the KUBE-SEP-* chain name for an endpoint, given as ``ip:port``."""
    return SEP + service_hash(port_name, protocol, endpoint)


def client_set(chain: str, family: Family) -> str:
    """Return the name of the IP set that holds the sticky clients of a KUBE-SEP-* chain."""
    return f"onenth{4 if family is Family.V4 else 6}-{chain.removeprefix(SEP)}"


def tree_chain(root: str, path: str) -> str:
    """Return the name of a branch chain, which is the same on every node.

    ``root`` is the table and chain at the top of the tree, such as ``nat/KUBE-SERVICES``. ``path``
    identifies the destinations that the branch covers, as a prefix in hex and its length in bits,
    and the branch's depth. For example, 10.96.0.0/16 directly below the root is
    ``address a60/16 depth 1``, because the bytes 10 and 96 are 0x0a60.

    For a leaf of a branch, ``root`` is the branch's name, and ``path`` its position and rules.
    """
    return TREE + service_hash(root, path)[:_TREE_HASH_CHARS]


def is_tree_chain(chain: str) -> bool:
    """Return whether the name is that of a branch chain: KUBE-SVC-TREE- followed by a hash."""
    return _TREE_CHAIN.fullmatch(chain) is not None


def is_service_chain(chain: str) -> bool:
    """Return whether the name is that of a Service port's SVC, SVL, EXT, FW or SEP chain."""
    return _SERVICE_CHAIN.fullmatch(chain) is not None


def is_deletable(chain: str) -> bool:
    """Return whether this is a kind of chain that the agent deletes once it is unused."""
    return is_service_chain(chain) or is_tree_chain(chain) or chain == DRY_RUN_CHAIN
