"""Write one IP family's ``onenth-failover`` table: rules with nft, and set elements over netlink.

Unless noted otherwise, methods raise KernelError if a netlink request fails.
"""

import re
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future, wait

from agent.addresses import Family
from agent.errors import KernelError, ToolMissingError
from agent.failover.table import sets
from agent.failover.table.features import Feature, MissingFeatureError
from agent.failover.table.reader import FailoverTable, read_template
from agent.failover.table.sets import Element, SetKey
from agent.linux import nftables_netlink, nftables_sets, sysctl
from agent.linux.netlink import FAMILIES, PersistentSocket
from agent.linux.nft.runner import NftRunner, cause_of, is_installed, unsupported_expression
from agent.linux.nftables_outline import TableOutline
from agent.linux.nftables_sets import Request
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner, ToolResult
from agent.linux.tool_failures import MISSING_MODULE
from agent.linux.worker import run_in_background
from agent.proxy.state.model import FAILOVER_TABLE

#: Timeout for one run of nft, in seconds.
TIMEOUT = 20.0
#: How long the agent waits for a running nft at shutdown.
_SHUTDOWN_WAIT_SECONDS = 1.0
_CHECK_REQUIREMENTS = (
    "failover requires Linux 5.13, and the nft and kernel options listed in"
    " docs/compatibility.md: check these requirements, or set failover to none"
)
#: Matches nft's stderr if the first error is EPERM on a rule that rewrites packets, such as ``tcp
#: dport set 0``. Some kernels forbid such rules in a user namespace. If the agent simply lacked
#: privileges, the first error would be on the script's opening ``add table`` instead.
_REJECTED_REWRITE = re.compile(r".*Operation not permitted\n.* set ")
_IN_USER_NAMESPACE = (
    "Linux does not allow rules that rewrite packets in a user namespace (such as rootless kind):"
    " run the node without a user namespace, or set failover to none"
)


class TableWriter(FailoverTable):
    """Implements the ``TableKernel`` protocol of ``agent.failover.table.kernel_protocol``.

    nft runs in a background thread, which calls ``wake`` when it finishes.
    """

    def __init__(
        self, family: Family, runner: Runner, ruleset: RulesetPoller, wake: Callable[[], None]
    ) -> None:
        super().__init__(family)
        self._runner = runner
        self.template = read_template()
        self.commits = ruleset
        self.handle: int | None = None
        self._wake = wake
        self._replaced: Future[None] = Future()
        # Keep the socket open between writes. Closing it blocks until the kernel has freed the
        # deleted elements, which takes longer than a whole sync.
        self._socket = PersistentSocket()

    def start_replace(self, commands: str) -> None:
        """Start applying an ``nft --file`` script as one transaction, in the background.

        Poll ``is_replaced`` for the result.
        """
        self._replaced = run_in_background("failover-table", lambda: self._run_nft(commands))
        self._replaced.add_done_callback(lambda _: self._wake())

    def is_replaced(self) -> bool:
        """Return whether the transaction from ``start_replace`` has finished.

        Raises:
            MissingFeatureError: The kernel rejected a feature that failover can run without.
            KernelError: The transaction failed for any other reason.
        """
        if not self._replaced.done():
            return False
        self._replaced.result()
        return True

    def change(self, *, added: Collection[Element], removed: Collection[Element]) -> None:
        """Delete ``removed`` first, then add ``added``. Large changes take several transactions."""
        requests: list[Request] = []
        for name, elements in _by_set(removed).items():
            requests += self._set(name).deleting(elements)
        for name, elements in _by_set(added).items():
            requests += self._set(name).adding(elements)
        self._commit(requests)

    def delete_alternates(self) -> None:
        """Flush the maps of alternates (the endpoints that retries are sent to), if they exist."""
        if nftables_netlink.has_table(self.family, FAILOVER_TABLE):
            names = sets.ALTERNATE_MAPS & nftables_netlink.set_names(self.family, FAILOVER_TABLE)
            self._commit(self._set(name).flushing() for name in names)

    def delete(self) -> None:
        """Delete the table and everything in it. Does nothing if it doesn't exist."""
        if nftables_netlink.has_table(self.family, FAILOVER_TABLE):
            nftables_netlink.delete_table(self.family, FAILOVER_TABLE)

    def overflows(self) -> dict[str, int]:
        """Return how many inserts failed for lack of space in each set that counts them."""
        with self._socket as sock:
            counters = nftables_netlink.all_counters(sock, self.family, FAILOVER_TABLE)
        names = (*sets.ESSENTIAL_SETS, *sets.TALLIES.values())
        return {name: counters.get(sets.overflow_counter(name), 0) for name in names}

    def outline(self, chains: Iterable[str]) -> TableOutline:
        """Return the outline of the table and the named chains."""
        return self.commits.outline(self.family, FAILOVER_TABLE, chains)

    def rule_comments(self) -> dict[str, list[str]]:
        """Return each nonempty chain's rule comments. Empty if the table is missing."""
        return nftables_netlink.rule_comments(self.family, FAILOVER_TABLE)

    def timeouts(self) -> dict[str, int]:
        """Return the node's conntrack timeouts in seconds, by TCP state (like ``close_wait``)."""
        return sysctl.tcp_timeouts()

    def close(self) -> None:
        """Close the socket, and give a running nft a moment to finish."""
        self._socket.close()
        if self._replaced.running():
            wait([self._replaced], _SHUTDOWN_WAIT_SECONDS)

    def _run_nft(self, commands: str) -> None:
        if nftables_netlink.is_missing():
            raise KernelError(
                f"{nftables_netlink.NO_NFTABLES_MESSAGE}, so failover is off for all IP families:"
                " use another kernel, or set failover to none"
            )
        if not is_installed():
            raise ToolMissingError(
                "nft is not installed: install the nftables package, or set failover to none"
            )
        finished = NftRunner(self._runner).run("--file", "-", stdin=commands, timeout=TIMEOUT)
        if finished.status != 0:
            raise _nft_error(finished, commands)
        self.handle = nftables_netlink.active_table_handle(self.family, FAILOVER_TABLE)

    def _commit(self, requests: Iterable[Request]) -> None:
        action = f"changing elements of the {self.family.value} table {FAILOVER_TABLE}"
        for transaction in nftables_sets.transactions(requests):
            total = self.commits.total()
            with self._socket as sock:
                sock.commit(action, FAMILIES[self.family], transaction)
            self.commits.record_own_commit(total)


def _nft_error(failed: ToolResult, commands: str) -> KernelError:
    """Turn a failed nft run into an exception that gives the cause and a suggested fix."""
    what = f"nft cannot write the {FAILOVER_TABLE} table"
    reason = failed.err.strip().partition("\n")[0][:200] or "no error message"
    if _REJECTED_REWRITE.match(failed.err):
        return KernelError(f"{what}: {reason}; {_IN_USER_NAMESPACE}")
    _, remedy = cause_of(failed.status, failed.err)
    if remedy != MISSING_MODULE:
        return KernelError(f"{what}: {reason}; {remedy or _CHECK_REQUIREMENTS}")

    if expression := unsupported_expression(commands, failed.err):
        reason = f"the kernel rejected '{expression}', probably because a module is missing"
    message = f"{what}: {reason}; {_CHECK_REQUIREMENTS}"
    # nft quotes each line that the kernel rejected, which shows which feature is missing.
    if "ct timeout" in failed.err:
        return MissingFeatureError(message, Feature.TIMEOUTS)
    if "reject with" in failed.err:
        return MissingFeatureError(message, Feature.REJECT)
    return KernelError(message)


def _by_set(elements: Iterable[Element]) -> dict[str, list[SetKey]]:
    by_name: dict[str, list[SetKey]] = {}
    for name, fields in elements:
        by_name.setdefault(name, []).append(fields)
    return by_name
