"""Hide the user's environment variables that could affect test results.

``tests/conftest.py`` removes them from ``os.environ``. A test that needs one can still read it with
``original_value`` or ``user_environment``.
"""

import os
from fnmatch import fnmatchcase

#: Glob patterns for the variables to hide, matched against the uppercased name.
_PATTERNS = (
    # These configure onenth. Jenkins also sets NODE_NAME, with an unrelated meaning.
    *("ONENTH_*", "NODE_NAME"),
    # These would point HTTP and Kubernetes clients away from the tests' own servers.
    *("*_PROXY", "KUBECONFIG", "KUBERNETES_*", "HELM_KUBE*", "HELM_NAMESPACE", "HELM_DRIVER"),
    # These change the colors and the width of output.
    *("NO_COLOR", "FORCE_COLOR", "CLICOLOR*", "COLORTERM", "TTY_*", "COLUMNS", "LINES"),
    # Many containers set this, which would mask a subprocess failing to flush its output.
    "PYTHONUNBUFFERED",
)
_hidden: dict[str, str] = {}


def isolate_environment() -> None:
    """Remove the variables that match ``_PATTERNS`` from ``os.environ``, saving their values."""
    for name in list(os.environ):
        if any(fnmatchcase(name.upper(), pattern) for pattern in _PATTERNS):
            _hidden[name] = os.environ.pop(name)


def original_value(name: str) -> str:
    """Return a variable's value even if it was hidden, or an empty string if it isn't set."""
    return user_environment().get(name, "")


def user_environment() -> dict[str, str]:
    """Return a copy of the environment that includes the hidden variables.

    Use it for a subprocess that needs the user's HTTP proxy to reach the package index.
    """
    return os.environ | _hidden
