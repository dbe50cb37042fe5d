"""Follow the changes to a store."""

from agent.proxy.state.store import ServiceRecord, Store


class Cursor:
    """One reader's position in a store: the last generation that it has taken."""

    def __init__(self) -> None:
        self._generation = 0

    def take_changed(self, store: Store) -> tuple[ServiceRecord, ...]:
        """Return the records that have changed since the last call, newest first."""
        before, self._generation = self._generation, store.generation
        return store.changed_since(before)
