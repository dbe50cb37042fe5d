"""Ask the kernel whether the node has Service rules at all, for the health checks."""

import itertools
from collections.abc import Iterable

from agent import logs
from agent.addresses import Family
from agent.errors import KernelError
from agent.proxy.installed_rules import InstalledRules


def find_service_rules(modes: Iterable[InstalledRules], families: Iterable[Family]) -> bool | None:
    """Return whether there are Service rules, or None if a read failed and the others found none.

    The rules of any proxy mode count, because they serve traffic until the agent replaces them.
    """
    has_failed = False
    for family, rules in itertools.product(families, modes):
        try:
            if rules.has_services(family):
                return True
        except (KernelError, OSError) as error:
            logs.get().warning("cannot check for Service rules, retrying", error=str(error))
            has_failed = True
    return None if has_failed else False
