"""Work out which addresses identify a node, so that a reply from one proves that it is alive.

Some addresses in a Node's status prove nothing. All VirtualBox guests have the same NAT address, a
kubelet can report the address of docker0, and a virtual IP moves to another machine exactly when
its holder dies.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from agent.addresses import can_be_endpoint, parse_ip
from agent.text import unique

#: How many of a Node's former addresses are remembered.
_MAX_FORMER_IPS = 16


class AddressOwnership:
    """Tracks which Nodes list each address, now and in the past.

    Attributes:
        unique_ips: Maps each node name to the IPs that belong to that node alone, in canonical
            form and in the Node's order. The tuple is empty if all of its IPs are shared. Nodes
            without any valid IP are omitted.
        disputed: A ``(node name, IP)`` pair for every Node that lists a disputed IP. A Node's first
            IP is disputed if another Node has listed it too, or if it is on a local interface. The
            caller refetches these Nodes, in case they have more addresses or no longer have the IP.
    """

    def __init__(self) -> None:
        self.unique_ips: dict[str, tuple[str, ...]] = {}
        self.disputed: set[tuple[str, str]] = set()
        self._local_ips = frozenset[str]()
        #: The Nodes that currently list each address.
        self._holders: dict[str, set[str]] = {}
        #: Each existing Node's current addresses, followed by its most recent former ones.
        self._history: dict[str, list[str]] = {}
        #: How many Nodes have each address in their history.
        self._users: Counter[str] = Counter()

    def update(self, listed: Mapping[str, tuple[str, ...]], local_ips: frozenset[str]) -> None:
        """Recompute ``unique_ips`` and ``disputed``.

        Args:
            listed: The unvalidated addresses of every Node, by node name.
            local_ips: The IPs of this node's interfaces.
        """
        valid = {name: ips for name, texts in listed.items() if (ips := _valid_ips(texts))}
        self._local_ips = local_ips
        self._holders = {}
        for name, ips in valid.items():
            for ip in ips:
                self._holders.setdefault(ip, set()).add(name)

        # Drop deleted Nodes from the history. Clouds routinely reuse a deleted node's address,
        # which doesn't make it a virtual IP.
        self._history = {name: self._history_of(name, valid.get(name, ())) for name in listed}
        self._users = Counter(ip for ips in self._history.values() for ip in ips)

        self.unique_ips = {name: self._select_unique(ips) for name, ips in valid.items()}
        first_ips = {ips[0] for ips in valid.values()}
        ambiguous = (ip for ip in first_ips if ip in local_ips or self._users[ip] > 1)
        self.disputed = {(name, ip) for ip in ambiguous for name in self._holders[ip]}

    def is_in_use(self, ip: str) -> bool:
        """Return whether any Node or local interface currently has this address."""
        return ip in self._holders or ip in self._local_ips

    def _history_of(self, name: str, current: tuple[str, ...]) -> list[str]:
        return unique([*current, *self._history.get(name, ())])[: len(current) + _MAX_FORMER_IPS]

    def _select_unique(self, ips: tuple[str, ...]) -> tuple[str, ...]:
        exclusive = [ip for ip in ips if len(self._holders[ip]) == 1 and ip not in self._local_ips]
        # Avoid addresses that used to belong to another Node, because they may be virtual IPs that
        # will move again. If that leaves none, use them anyway: they may simply have been
        # reassigned, for example by DHCP.
        stable = [ip for ip in exclusive if self._users[ip] == 1]
        return tuple(stable or exclusive)


def _valid_ips(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses that another node could reach, canonical and deduplicated."""
    parsed = filter(None, map(parse_ip, texts))
    return tuple(dict.fromkeys(ip for _, ip in parsed if can_be_endpoint(ip)))
