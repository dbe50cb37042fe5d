"""Track the Services that need the agent to tell pods from external clients.

``externalTrafficPolicy: Local`` doesn't apply to pods. But if the agent can't recognize them, it
drops their connections to such a Service's external addresses on a node without an endpoint.
"""

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.state.cursor import Cursor
from agent.proxy.state.store import Store


class LocalServices:
    """The ``keys`` of one IP family's Services that have ``externalTrafficPolicy: Local``."""

    def __init__(self, store: Store, family: Family) -> None:
        self.keys: set[Key] = set()
        self._store = store
        self._family = family
        self._cursor = Cursor()

    def update(self) -> None:
        """Apply the store's changes since the last call."""
        # The cursor omits a deleted Service once the store has discarded its record.
        self.keys = set(filter(self._store.get, self.keys))
        for record in self._cursor.take_changed(self._store):
            if any(port.external_local for port in record.service_ports(self._family)):
                self.keys.add(record.key)
            else:
                self.keys.discard(record.key)
