"""Check which Linux capabilities this process has."""

import os
import re
from pathlib import Path

from agent.errors import PRIVILEGE_REMEDY, PrivilegeError

#: The capabilities that the agent uses, and their bit numbers in linux/capability.h.
_CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13}


def missing_capabilities() -> list[str]:
    """Return the Linux capabilities that the agent uses, but that aren't in its permitted set."""
    status = Path("/proc/thread-self/status").read_text(encoding="ascii", errors="replace")
    mask = int(re.findall(r"CapPrm:\t(\w+)", status)[0], 16)
    return [name for name, bit in _CAPABILITIES.items() if not mask >> bit & 1]


def has_net_admin() -> bool:
    """Return whether CAP_NET_ADMIN, which changing rules requires, is in the permitted set."""
    return "CAP_NET_ADMIN" not in missing_capabilities()


def require_net_admin() -> None:
    """Raise PrivilegeError if this process doesn't have CAP_NET_ADMIN."""
    if not has_net_admin():
        raise PrivilegeError(
            f"changing rules requires the NET_ADMIN capability, which this process (user"
            f" {os.geteuid()}) does not have; {PRIVILEGE_REMEDY}"
        )
