"""The chains in the ``onenth-failover`` nftables table that handle the agent's TCP probes.

A probe is a connection attempt that checks whether a node is alive. These chains
guarantee two things:

**Services can't intercept a probe.** Any Service can list the probed IP as an external IP, and that
Service's rules would then DNAT or reject the probe. To prevent this, the first chain changes the
SYN's destination port to 0, which no Service can use. Once the SYN is past the Service rules, the
second chain restores the real port from the conntrack entry.

**Applications never see a probe.** The SYN-ACK is enough to complete the agent's ``connect``. The
final ACK is dropped, so the target's kernel gets only a SYN and an RST, and ``accept`` never
returns the connection. This matters because MySQL, for example, blocks a host after 100 connections
without a login.
"""

from __future__ import annotations

from agent.nft.chain import NftChain, commented

#: The SO_PRIORITY value by which the rules recognize a probe. A packet mark won't do, because CNI
#: plugins use all of its bits. The value doesn't affect queuing: it matches no tc(8) class, and its
#: low four bits select the default priority band.
PROBE_PRIORITY = 0x6F6E6570


def probe_chains() -> dict[str, NftChain]:
    """Return the two output base chains, keyed by name. They work for both IP families."""
    is_probe = f"meta priority {PROBE_PRIORITY >> 16:x}:{PROBE_PRIORITY & 0xFFFF:x}"
    is_syn = f"{is_probe} tcp flags & syn == syn ct state new"
    # Runs right after conntrack (priority -200), before the Service rules.
    before = (
        commented(f"{is_syn} tcp dport set 0", "hide the probe from Service rules"),
        commented(
            f"{is_probe} tcp flags & (syn | rst) == 0 drop", "never complete a probe's handshake"
        ),
    )
    # Runs after the Service rules, and restores the real port from the conntrack entry.
    after = (
        commented(f"{is_syn} tcp dport set ct original proto-dst", "restore the probe's port"),
    )
    return {
        "probe-before-services": NftChain(before, hook="type filter hook output priority -199"),
        "probe-after-services": NftChain(after, hook="type filter hook output priority 1"),
    }
