"""Check whether this machine can run tests in network namespaces."""

import functools
import os

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.echo_server import open_socket
from agent.diagnostics.testbed.namespaces import Namespace, NamespaceError


@functools.cache
def skip_reason() -> str:
    """Return why network namespace tests can't run here, or an empty string if they can."""
    if os.geteuid() != 0:
        return "needs root: run `sudo make test`"
    name = namespaces.owned_name("probe")
    try:
        Namespace.create(name).close()
    except NamespaceError as error:
        # Mask the random namespace name, so that all pytest workers report the same skip reason.
        cause = str(error).replace(name, "NAME")
        return f"{cause}; a container needs `docker run --privileged`"
    return ""


def has_protocol(protocol: str) -> bool:
    """Return whether the kernel supports a protocol. Many kernels are built without SCTP."""
    try:
        open_socket(protocol, "127.0.0.1").close()
    except OSError:
        return False
    return True
