"""Read how many IP packets the calling thread's network namespace has received."""

from pathlib import Path

from agent.addresses import Family

_NET = Path("/proc/thread-self/net")


def received_packets(family: Family) -> int:
    """Return the kernel's count, which includes forwarded packets. Raises OSError."""
    if family is Family.V6:
        counters = dict(map(str.split, (_NET / "snmp6").read_text("ascii").splitlines()))
        return int(counters["Ip6InReceives"])
    names, counts, *_ = map(str.split, (_NET / "snmp").read_text("ascii").splitlines())
    return int(counts[names.index("InReceives")])
