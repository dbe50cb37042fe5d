"""Build ``iptables-save -c`` output with chosen packet counts for a Service's endpoints."""

from typing import TYPE_CHECKING

from tests.support.fakes.dumps import IPS, rules_for, sample_store, saved

if TYPE_CHECKING:
    from collections.abc import Sequence


#: The KUBE-SVC-* chains of shop/web, shop/sticky and shop/api, three Services in the sample cluster
#: that ``tests.support.fakes.dumps`` defines.
WEB, STICKY, API = (
    f"KUBE-SVC-{digest}" for digest in ("67NZLRHBNDSAWJRO", "25FJTMN2OLOPNGWS", "RUKNB3TURLFC6SGL")
)


ENDPOINTS = tuple(f"{ip}:8080" for ip in IPS)


#: The sample cluster's ``iptables-save`` output, without rule counters.
PLAIN = saved(rules_for(sample_store()))


def dump_with_counters(
    chain: str, picks: Sequence[int], sticky: Sequence[int] = (), text: str = PLAIN
) -> str:
    """Prefix every rule in a dump with ``[packets:bytes]``, assuming 60 bytes per packet.

    Args:
        chain: A KUBE-SVC-* chain. Its rules that jump to endpoints get the packet counts below. All
            other rules get zero.
        picks: Packet counts for the load-balancing rules, in rule order.
        sticky: Packet counts for the session affinity rules, which come first in the chain.
        text: ``iptables-save`` output without counters.
    """
    numbers = [*sticky, *picks]
    lines = []
    for line in text.splitlines():
        is_rule = line.startswith("-A ")
        here = line.startswith(f"-A {chain} ") and " -j KUBE-SEP-" in line
        packets = numbers.pop(0) if here and numbers else 0
        lines.append(f"[{packets}:{packets * 60}] {line}" if is_rule else line)
    return "\n".join([*lines, ""])
