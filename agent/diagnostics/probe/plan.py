"""Plan the matrix of paths that ``--connect`` probes, for the plugin and the node's commands.

A row is a client on a node. A column is an address of the Service, or one of its endpoints.
Each cell gets one probe. The package's docstring gives the reasons for this plan, and
``judge.py`` decides what the results mean.
"""

import itertools
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from agent.addresses import Family, split_endpoint
from agent.diagnostics.probe.model import RUN_MASK, Origin, Path, Probe, Source
from agent.diagnostics.target import ConnectTarget, Destination
from agent.text import unique

#: The pause before the second round, which gives the agents time to apply a change.
REPEAT_DELAY_SECONDS = 2.0
#: A longer ``minSyncPeriod`` isn't waited for, because the plugin's default timeout is 30 s.
_MAX_SYNC_PERIOD_SECONDS = 15.0
#: Maximum number of probes that a node sends in one round.
MAX_PROBES = 48


def address_paths(
    destinations: Sequence[Destination], named: Collection[Source], pod_ips: Collection[str]
) -> list[Path]:
    """Return the paths from each of a node's clients to each address.

    Args:
        destinations: The addresses.
        named: The client that the user named, once for each of its IPs. Empty if there is none.
        pod_ips: The IPs of the node's sample pod, which stands in for an unnamed client. Empty if
            the node has none.
    """
    paths = []
    for destination in destinations:
        pods = [] if destination.is_external else [Source(Origin.POD, ip) for ip in pod_ips]
        for source in named or [*pods, Source.default(destination)]:
            has_family = not source.ip or Family.of(source.ip) is destination.family
            # A pod's connection to its own IP doesn't involve the node.
            is_itself = source.origin is Origin.POD and source.ip == destination.address
            if has_family and not is_itself:
                paths.append(Path(source, destination))
    return paths


def aimed_paths(
    addresses: Iterable[Path],
    choices: Callable[[Destination], tuple[Collection[str], Collection[str]]],
    sample: Mapping[ConnectTarget, bool],
    named: Collection[Source],
) -> list[Path]:
    """Return a path from each client to each sampled endpoint that it may get.

    Args:
        addresses: The node's ``address_paths``. A client's probe for an endpoint is sent to its
            first address that leads there.
        choices: Returns the ``endpoints`` and ``local_endpoints`` that the node has for an address,
            as defined by ``ProgrammedDestination``.
        sample: Maps each sampled endpoint to whether it is in the pod network.
        named: As for ``address_paths``.
    """
    paths: dict[tuple[Source | None, ConnectTarget], Path] = {}
    for path in addresses:
        source, destination = path.source, path.destination
        # A Local external policy only binds outside clients, and a Local internal one binds all.
        cluster, local = choices(destination)
        endpoints = (local or cluster) if source.origin is Origin.OUTSIDE else (cluster or local)
        if len(endpoints) < 2:
            continue  # the address's own cell has no other endpoint to go to

        for target, is_in_pod_network in sample.items():
            is_choice = target.endpoint in endpoints and target.protocol == destination.protocol
            is_hairpin = split_endpoint(target.endpoint)[0] == source.ip
            if not is_choice or (is_hairpin and source not in named):
                continue
            # Any other server sees all of a node's clients at the node's IP, and a rate limit like
            # 'ufw limit' allows that IP only five connections. So only the first client aims there.
            row = source if is_in_pod_network else None
            is_masqueraded = is_hairpin or (destination.is_external and not local)
            aimed = Path(source, destination, target.endpoint, is_masqueraded)
            paths.setdefault((row, target), aimed)
    return list(paths.values())


class Run:
    """One round of probes. Its number is random, so that concurrent runs don't trace each other."""

    def __init__(self) -> None:
        self.number = secrets.randbits(32) & RUN_MASK
        self._sequences = itertools.cycle(range(self.number, self.number + (1 << 16), 2))

    def probes(self, paths: Iterable[Path]) -> tuple[Probe, ...]:
        """Return one probe for each of a node's paths, up to ``MAX_PROBES``.

        SCTP can't be probed. If there are too many paths, addresses and endpoints share the limit.
        """
        usable = [path for path in paths if path.destination.protocol != "sctp"]
        kinds = [path for path in usable if not path.aim], [path for path in usable if path.aim]
        chosen = set(take_in_turn(kinds, MAX_PROBES))
        return tuple(Probe(path, next(self._sequences)) for path in usable if path in chosen)


def repeat_delay(min_sync_period: float) -> float:
    """Return the pause in seconds before the second round, given the agent's ``minSyncPeriod``."""
    return REPEAT_DELAY_SECONDS + min(max(min_sync_period, 0), _MAX_SYNC_PERIOD_SECONDS)


def describe_connections(count: int, total: int) -> str:
    """Return a sentence that says how many of ``total`` endpoints got a plain connection."""
    if count == total:
        return f"All {total:,} endpoints got a plain connection."
    return f"Only {count} of {total:,} endpoints got a plain connection. Each run picks others."


def shuffled[T](items: Iterable[T]) -> list[T]:
    """Return distinct items in an order that holds for one command, and differs for the next.

    This relies on Python's salted string hashes, so each item must contain a string.
    """
    return sorted(set(items), key=hash)


def take_in_turn[T](groups: Iterable[Iterable[T]], limit: int) -> list[T]:
    """Return a limited number of distinct items, taking one from each group in turn.

    For example, ``[[a, b], [c, d]]`` with a limit of 3 gives ``[a, c, b]``.
    """
    layers = itertools.zip_longest(*groups)
    return unique(item for items in layers for item in items if item is not None)[:limit]
