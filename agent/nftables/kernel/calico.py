"""Keep Calico on its nftables dataplane when onenth replaces kube-proxy's nftables mode.

With ``nftablesMode: Auto``, Calico's Felix uses nftables only as long as a table named
``kube-proxy`` contains a chain, and restarts when that changes
(https://github.com/projectcalico/calico/pull/11629). Where Calico uses nftables, onenth's nftables
mode therefore replaces kube-proxy's table with a placeholder of the same name, whose only chain
sees no traffic. If kube-proxy later adds its own chains, the table is treated as kube-proxy's
again.

Functions that query the kernel raise KernelError on failure.
"""

from agent import logs
from agent.addresses import Family
from agent.linux.nftables_netlink import chain_names, has_table
from agent.nftables.rules.chains import CALICO_PLACEHOLDER
from agent.proxy.state.model import KUBE_PROXY_TABLE

_CALICO_TABLE = "calico"
_REMEDY = "set nftablesMode to Enabled in Calico's FelixConfiguration"


def is_placeholder(family: Family) -> bool:
    """Return whether the ``kube-proxy`` table exists and has only the placeholder chain."""
    if not has_table(family, KUBE_PROXY_TABLE):
        return False
    return chain_names(family, KUBE_PROXY_TABLE) == {CALICO_PLACEHOLDER}


def has_kube_proxy_table(family: Family) -> bool:
    """Return whether the ``kube-proxy`` table exists and isn't just onenth's placeholder."""
    return has_table(family, KUBE_PROXY_TABLE) and not is_placeholder(family)


def needs_placeholder(family: Family) -> bool:
    """Return whether deleting the ``kube-proxy`` table could make Calico switch to iptables.

    This is assumed if that table exists and Calico has an nftables table in either IP family.
    """
    if not has_table(family, KUBE_PROXY_TABLE):
        return False
    return any(has_table(any_family, _CALICO_TABLE) for any_family in Family)


def warn_of_reboot(family: Family) -> None:
    """Warn that the placeholder won't survive a reboot, so Calico may switch to iptables."""
    logs.get().warning(
        "keeping an empty kube-proxy table for Calico, which may switch to iptables after a reboot",
        family=family.value,
        remedy=_REMEDY,
    )


def warn_of_deletion(family: Family) -> None:
    """Warn that the ``kube-proxy`` table is about to be deleted, which may restart Calico."""
    logs.get().warning(
        "deleting the kube-proxy table; Calico may restart and switch to iptables",
        family=family.value,
        remedy=f"to keep Calico on nftables, use nftables mode and {_REMEDY}",
    )
