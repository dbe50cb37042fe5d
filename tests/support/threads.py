"""List this process's threads, for tests that check which threads the agent starts or stops."""

import threading

#: The name of the threads that serve the fake API server's connections.
API_CONNECTION_THREAD = "fake-api-connection"


def running_threads() -> set[threading.Thread]:
    """Return the running threads, except those that serve a fake API server's connections.

    The shared clusters keep running for the whole test session, and their agents can open a new
    connection in the middle of any other test.
    """
    return {thread for thread in threading.enumerate() if thread.name != API_CONNECTION_THREAD}
