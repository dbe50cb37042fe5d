"""Tests for ``onenth verify`` on the iptables rules of a large cluster.

Above 1,000 endpoints, kube-proxy and onenth omit the comments on endpoint rules, and only delete
unused chains periodically. Neither should be reported as a finding (a problem). ``verify``
recognizes a large cluster by the missing comments, so the tests just strip them from a small dump.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from agent.diagnostics.iptables.checks import verify
from agent.diagnostics.iptables.services import index_endpoints
from agent.node.findings import FindingKind
from tests.support.commands import agent_flags, manifests, onenth
from tests.support.fakes.dumps import DumpEditor, index_of, rules_for, sample_store, saved

if TYPE_CHECKING:
    from pathlib import Path

ENDPOINT_RULE_COMMENT = re.compile(
    r'^(-A KUBE-(?:SEP|SVC|SVL)-.*?)-m comment --comment "[^"]*" ', re.MULTILINE
)
LARGE_CLUSTER_DUMP = ENDPOINT_RULE_COMMENT.sub(r"\1", saved(rules_for(sample_store())))
#: Names for leftover chains that no rule jumps to.
SEP = "KUBE-SEP-AAAAAAAAAAAAAAAA"
SVC = "KUBE-SVC-AAAAAAAAAAAAAAAA"


def dump_with_leftover_chain(chain: str, *rules: str) -> str:
    """Return the large-cluster dump with an extra nat chain that contains ``rules``."""
    dump = DumpEditor(LARGE_CLUSTER_DUMP)
    dump.append(f":{chain} - [0:0]", r"^\*nat")
    for rule in rules:
        dump.insert(f"-A {chain} {rule}", "-A KUBE-SERVICES")
    return str(dump)


STALE_ENDPOINT_DUMP = dump_with_leftover_chain(
    SEP,
    "-s 10.64.0.99/32 -j KUBE-MARK-MASQ",
    "-p tcp -m tcp -j DNAT --to-destination 10.64.0.99:80",
)


def test_stale_endpoint_chain_is_counted_but_not_a_finding(tmp_path: Path) -> None:
    """The proxy's periodic cleanup will delete the chain, by default within 30 seconds."""
    path = tmp_path / "saved.txt"
    path.write_text(STALE_ENDPOINT_DUMP, "utf-8")
    result = onenth("verify", "--from-file", str(path))

    assert result.exit_code == 0
    assert "  1 chain left by removed endpoints, pending deletion\n" in result.output


def test_stale_endpoint_chain_is_not_an_endpoint() -> None:
    """Otherwise, ``verify`` would demand a route to the deleted pod."""
    ips = {endpoint.ip for endpoint in index_endpoints(index_of(STALE_ENDPOINT_DUMP))}

    assert ips == {"10.64.0.1", "10.64.0.2", "10.64.1.3"}


def test_unreferenced_service_chain_is_a_finding() -> None:
    """The chain may be awaiting cleanup, but it could also be a live Service that lost its jump."""
    findings = verify(
        index_of(dump_with_leftover_chain(SVC, "-j KUBE-SEP-43AHXAV7RWTHCVFD")),
        tcp_be_liberal=False,
    )

    assert (FindingKind.CHAIN_UNEXPECTED, SVC) in [
        (finding.kind, finding.chain) for finding in findings
    ]


def test_flushed_dispatch_chain_is_a_finding() -> None:
    """Chains orphaned by flushing KUBE-SERVICES must not be mistaken for pending cleanup."""
    dump = DumpEditor(LARGE_CLUSTER_DUMP)
    dump.drop_all("-A KUBE-SERVICES")
    kinds = {finding.kind for finding in verify(index_of(str(dump)), tcp_be_liberal=False)}

    assert {FindingKind.RULE_MISSING, FindingKind.CHAIN_UNEXPECTED} == kinds


def test_present_or_omitted_comments_are_not_findings(tmp_path: Path) -> None:
    """After a cluster crosses 1,000 endpoints, rules with and without comments are both correct.

    kube-proxy doesn't rewrite the rules of unchanged Services until its next full sync.
    """
    directory = manifests(tmp_path / "manifests")
    rules = onenth("render", *agent_flags(directory), "--family", "IPv4").output
    with_comments = tmp_path / "sound.txt"
    with_comments.write_text(rules, "utf-8")
    without_comments = tmp_path / "silent.txt"
    without_comments.write_text(ENDPOINT_RULE_COMMENT.sub(r"\1", rules), "utf-8")
    assert without_comments.read_text() != rules

    for path in (with_comments, without_comments):
        result = onenth("verify", "--from-file", str(path), *agent_flags(directory))
        assert "rule-differs" not in result.output
        assert "shop/web" not in result.output


def test_unreadable_manifest_is_an_error_and_not_a_missing_service(tmp_path: Path) -> None:
    directory = manifests(tmp_path / "manifests")
    (tmp_path / "manifests" / "bad.yaml").write_text("[", "utf-8")
    path = tmp_path / "saved.txt"
    path.write_text(LARGE_CLUSTER_DUMP, "utf-8")
    result = onenth("verify", "--from-file", str(path), *agent_flags(directory))

    assert result.exit_code == 2
    assert "cannot inspect the rules" in result.stderr
    assert "bad.yaml:" in result.stderr
