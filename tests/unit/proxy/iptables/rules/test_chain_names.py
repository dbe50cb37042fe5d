"""Test that iptables chain names are valid and compatible with kube-proxy's.

A per-Service chain name ends in the first 16 characters of a base32-encoded SHA-256 hash of the
Service port's name, its protocol and, for a KUBE-SEP chain, the endpoint.
"""

import pytest

from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.chain_names import is_service_chain, service_hash
from agent.proxy.state.model import ServicePort
from tests.support.decoded import key


@pytest.mark.parametrize(
    ("port", "protocol", "endpoint", "expected"),
    [
        # kube-proxy writes these chains in every cluster.
        ("default/kubernetes:https", "tcp", "", "NPX46M4PTMTKRN6Y"),
        ("kube-system/kube-dns:dns", "udp", "", "TCOU7JCQXEZGVUNU"),
        ("kube-system/kube-dns:dns-tcp", "tcp", "", "ERIFXISQEP7F7OF4"),
        # Computed independently with sha256sum and base32.
        ("shop/cart", "tcp", "", "N5W5PH5NLY2BP4HG"),
        ("shop/dns:dns", "udp", "10.0.0.2:53", "BLF63CTPSHAKBP7D"),
        ("shop/web:http", "tcp", "", "67NZLRHBNDSAWJRO"),
        ("shop/web:http", "tcp", "10.0.0.1:8080", "CABXVTEVWWXCT3SI"),
        ("shop/web:http", "tcp", "[fd00::1]:8080", "PRTWWW33BNMHRNLL"),
    ],
)
def test_chain_hashes_match_kube_proxy(
    port: str, protocol: str, endpoint: str, expected: str
) -> None:
    assert service_hash(port, protocol, endpoint) == expected


def test_a_port_without_a_name_is_hashed_without_a_colon() -> None:
    """Current kube-proxy hashes ``default/nginx``. Before 1.12, it hashed ``default/nginx:``."""
    port = ServicePort(
        service=key("nginx", "default"), port_name="", protocol="tcp", cluster_ip="", port=80
    )

    assert service_hash(port.name, "tcp") == "2CMXP7HKUVJN7L6M"
    assert service_hash("default/nginx:", "tcp") == "4N57TFCL4MD7ZTDA"


@pytest.mark.parametrize(
    "prefix", [chain_names.SVC, chain_names.SVL, chain_names.EXT, chain_names.FW, chain_names.SEP]
)
def test_chain_names_have_at_most_28_characters(prefix: str) -> None:
    chain = prefix + service_hash("n" * 63 + "/" + "s" * 63 + ":" + "p" * 63, "sctp", "[::1]:65535")

    assert len(chain) <= 28
    assert is_service_chain(chain)


@pytest.mark.parametrize(
    "chain",
    [
        "KUBE-SERVICES",
        "KUBE-NODEPORTS",
        "KUBE-SEP-",
        "KUBE-SVC",
        "KUBE-KUBELET-CANARY",
        "PREROUTING",
        "KUBE-MARK-MASQ",
        "KUBE-FIREWALL",
        "KUBE-FORWARD",
        "KUBE-PROXY-FIREWALL",
        "XKUBE-SVC-A",
        "kube-svc-a",
        "CNI-KUBE-SVC-A",
    ],
)
def test_shared_and_foreign_chains_are_not_service_chains(chain: str) -> None:
    """A chain that is mistaken for a per-Service chain would be deleted as stale."""
    assert not is_service_chain(chain)


def test_branch_names_have_a_prefix_that_kube_proxy_deletes() -> None:
    """If kube-proxy replaces onenth, it must clean up onenth's branch chains.

    Branch chains split a long chain such as KUBE-SERVICES into a search tree. Their names need a
    prefix that kube-proxy treats as its own, such as KUBE-SVC-. The names must also fit the
    28-character iptables limit, and be distinguishable from those of Service chains.
    """
    branch = chain_names.tree_chain("nat KUBE-SERVICES", "10.96.0.0/16")

    assert branch.startswith(("KUBE-SVC-", "KUBE-SVL-", "KUBE-EXT-", "KUBE-FW-", "KUBE-SEP-"))
    assert len(branch) <= 28
    assert chain_names.is_tree_chain(branch)
    assert not chain_names.is_service_chain(branch)
    service = chain_names.SVC + chain_names.service_hash("default/web", "tcp")
    assert chain_names.is_service_chain(service)
    assert not chain_names.is_tree_chain(service)
