"""Guess whether a file holds Kubernetes manifests or a dump of iptables or nftables rules.

If the user passes a file to the wrong flag, this lets the error message suggest the right one.
"""

from __future__ import annotations

import re

#: Matches iptables and nft output. Indented rules don't match, so that a ConfigMap manifest with
#: embedded rules isn't mistaken for a dump.
_RULE_DUMP = re.compile(
    r"^(?:\*[a-z]+\r?$|-[APN] \S|Chain \S+ \(|(?:add )?table (?:ip6?|inet) \S)"
    r'|\{\s*"nftables"\s*:\s*\[',
    re.MULTILINE,
)
#: Matches a Kubernetes object's ``kind`` field in YAML or JSON.
_KIND = re.compile(r'^[ -]*kind: +\S|"kind"\s*:\s*"[A-Z]', re.MULTILINE)


def looks_like_rules(text: str) -> bool:
    """Return whether ``text`` resembles the output of iptables-save, iptables -S or -L, or nft."""
    return _RULE_DUMP.search(text) is not None


def looks_like_manifests(text: str) -> bool:
    """Return whether ``text`` has a ``kind`` field and doesn't look like a rule dump."""
    return not looks_like_rules(text) and _KIND.search(text) is not None
