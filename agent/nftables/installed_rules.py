"""The nftables implementation of ``InstalledRules``, which documents each method's contract."""

import functools
import re
from collections.abc import Collection, Iterator, Sequence

from agent.addresses import Family, canonical_addresses
from agent.errors import LeftoverError, ToolMissingError
from agent.linux import nftables_netlink
from agent.linux.nftables_netlink import active_table_handle, has_table
from agent.linux.subprocess_runner import Runner
from agent.linux.sysctl import routes_localnet
from agent.nftables.kernel import calico, program
from agent.nftables.kernel.loopback_table import rewrite_guard, write_loopback_table
from agent.nftables.rules.chains import (
    CLUSTER_IPS,
    NODE_PORTS,
    SERVICES,
    TABLE,
    UNAVAILABLE_NODE_PORTS,
    UNAVAILABLE_SERVICES,
    loopback_guard,
)
from agent.proxy.installed_rules import InstalledServices
from agent.proxy.state.model import KUBE_PROXY_TABLE, LOOPBACK_TABLE, Proxy
from agent.proxy.sync.takeover import CleanupResult, Leftover, LeftoverList

#: The proxy that writes each table.
_PROXIES = {TABLE: Proxy.ONENTH, KUBE_PROXY_TABLE: Proxy.KUBE_PROXY}
#: Each table's verdict maps whose keys are the Services' addresses, with and without endpoints.
_VERDICT_MAPS = {
    TABLE: (SERVICES, NODE_PORTS, UNAVAILABLE_SERVICES, UNAVAILABLE_NODE_PORTS),
    KUBE_PROXY_TABLE: (
        "service-ips",
        "service-nodeports",
        "no-endpoint-services",
        "no-endpoint-nodeports",
    ),
}
#: An endpoint in a DNAT statement (``to IP:PORT``) or in a map value (``: IP . PORT``).
_ENDPOINT_IP = re.compile(r" (?:to|:) \[?([\da-f.:]+)\]?(?::| \. )\d+")


class NftablesRules:
    """Inspects and removes the tables of onenth's and kube-proxy's nftables modes."""

    mode = "nftables"

    def __init__(self, runner: Runner) -> None:
        self._runner = runner

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return which of onenth and kube-proxy have a table in any of ``families``.

        A ``kube-proxy`` table doesn't count if it is only onenth's placeholder for Calico. A
        dormant (disabled) ``onenth`` table doesn't count either.
        """
        proxies = set()
        if any(active_table_handle(family, TABLE) is not None for family in families):
            proxies.add(Proxy.ONENTH)
        if any(map(calico.has_kube_proxy_table, families)):
            proxies.add(Proxy.KUBE_PROXY)
        return proxies

    def has_services(self, family: Family) -> bool:
        """Return whether onenth's or kube-proxy's table is active and lists a cluster IP."""
        return any(
            nftables_netlink.has_active_rules(family, table)
            and nftables_netlink.set_keys(family, table, CLUSTER_IPS, limit=1)
            for table in _PROXIES
        )

    def installed_services(self, family: Family) -> InstalledServices:
        """Read the Services from the verdict maps of onenth's and kube-proxy's tables.

        A repair waits for this, so it avoids nft, which starts over after every commit.
        """
        keys = (
            key
            for table, names in _VERDICT_MAPS.items()
            if has_table(family, table)
            for name in names
            for key in nftables_netlink.set_keys(family, table, name)
        )
        return InstalledServices(
            {nftables_netlink.decode_address(family, key) for key in keys},
            lambda _destinations: self._endpoint_ips(family),
        )

    def _endpoint_ips(self, family: Family) -> set[str]:
        """Return the IPs of all endpoints, which can be in any map or chain of either table."""
        tables = (program.list_table(family, self._runner, name) for name in _PROXIES)
        return set(_ENDPOINT_IP.findall(canonical_addresses("".join(tables))))

    def has_loopback_guard(self) -> bool:
        """Return whether the loopback or main table is active and has the guard's chains."""
        chains = loopback_guard()
        return any(
            nftables_netlink.has_active_rules(Family.V4, table)
            and all(nftables_netlink.rule_expressions(Family.V4, table, name) for name in chains)
            for table in (LOOPBACK_TABLE, TABLE)
        )

    def update_loopback_guard(self) -> None:
        """Rewrite the guard in the loopback table and in the main one, where they exist."""
        for table in (LOOPBACK_TABLE, TABLE):
            if has_table(Family.V4, table):
                rewrite_guard(self._runner, table)

    def leftovers(self, family: Family, proxies: Collection[Proxy]) -> Iterator[Leftover]:
        """Yield the existing tables of ``proxies``, treating the Calico placeholder as onenth's."""
        owners = dict(_PROXIES)
        if calico.is_placeholder(family):
            owners[KUBE_PROXY_TABLE] = Proxy.ONENTH
        for name, proxy in owners.items():
            if proxy in proxies and has_table(family, name):
                remove = functools.partial(self._delete_table, family, name)
                yield Leftover(f"nftables table {family.nft_name} {name}", remove)

    def cleanup(self, *, backend: str | None, dry_run: bool) -> list[CleanupResult]:
        """Delete onenth's tables, and return one result per IP family.

        The loopback table is kept while ``route_localnet`` is enabled. Setting ``backend`` asks to
        clean up only one iptables backend (``legacy`` or ``nft``), so in that case this method does
        nothing and returns an empty list.
        """
        names = (*_PROXIES, LOOPBACK_TABLE)  # looking them up raises if a privilege is missing
        if backend or not any(has_table(family, name) for family in Family for name in names):
            return []
        results = []
        for family in Family:
            tables = LeftoverList(functools.partial(self._removable_tables, family))
            results.append(tables.clean(family.value, dry_run=dry_run))
        return results

    def _removable_tables(self, family: Family) -> Iterator[Leftover]:
        yield from self.leftovers(family, {Proxy.ONENTH})
        if has_table(family, LOOPBACK_TABLE) and not routes_localnet():
            remove = functools.partial(self._delete_table, family, LOOPBACK_TABLE)
            yield Leftover(f"nftables table ip {LOOPBACK_TABLE}", remove)

    def _delete_table(self, family: Family, name: str) -> None:
        """Delete a table, first writing the loopback table if 127.0.0.0/8 would be left exposed."""
        if name == KUBE_PROXY_TABLE and calico.needs_placeholder(family):
            calico.warn_of_deletion(family)
        if (family, name) == (Family.V4, TABLE) and routes_localnet():
            try:
                write_loopback_table(self._runner)
            except ToolMissingError as error:
                raise LeftoverError(f"cannot delete table ip {TABLE}: {error}") from error
        nftables_netlink.delete_table(family, name)
