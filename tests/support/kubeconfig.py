"""Build minimal kubeconfigs for tests."""

from typing import Any


def single_context(*, cluster: dict[str, Any], user: dict[str, Any]) -> dict[str, Any]:
    """Return a kubeconfig whose only context, ``default``, has the given cluster and user.

    Both arguments use kubeconfig field names, such as ``certificate-authority`` or ``token``.
    """
    name = "default"
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "clusters": [{"name": name, "cluster": cluster}],
        "users": [{"name": name, "user": user}],
    }
