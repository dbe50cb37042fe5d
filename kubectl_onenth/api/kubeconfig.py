"""Select a cluster, user and namespace from kubeconfig files, the same way kubectl does."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.errors import InspectionError
from agent.proxy.cluster import credentials
from agent.proxy.cluster.exec_plugin import ExecPluginError
from agent.proxy.cluster.kubeconfig import Kubeconfig, Selection, read_files

_DEFAULT_PATH = "~/.kube/config"


class KubeContext(NamedTuple):
    """The selected kubeconfig context. Credentials aren't loaded until ``log_in`` is called.

    Attributes:
        paths: The kubeconfig files, highest precedence first.
        name: The context's name, which can be empty, or None to use the pod's service account.
        can_prompt: Whether an exec credential plugin may prompt the user.
    """

    paths: Sequence[str]
    name: str | None
    namespace: str
    can_prompt: bool

    def log_in(self, api_server: str = "") -> credentials.Credentials:
        """Reread the kubeconfig and load the credentials, running the exec plugin if there is one.

        Raises:
            InspectionError: The kubeconfig is missing or invalid, or the exec plugin failed.
            SourceError: The service account's files can't be read.
        """
        if self.name is None:
            return credentials.read_service_account(credentials.SERVICE_ACCOUNT, api_server)
        with _translate_errors(self.paths):
            selection = _without_credentials_for_http(_merge(self.paths).select(self.name))
            return credentials.load_credentials(selection, Path(), can_prompt=self.can_prompt)


def load_context(kubeconfig: str, context: str, *, can_prompt: bool = True) -> KubeContext:
    """Return the context selected by the values of ``--kubeconfig`` and ``--context``.

    An empty ``kubeconfig`` falls back to ``$KUBECONFIG`` and then ``~/.kube/config``. An empty
    ``context`` means the current context or, in a pod that has none, the service account.

    Raises:
        InspectionError: The kubeconfig is missing or invalid, or has no such context.
    """
    search_path = os.environ.get("KUBECONFIG") or os.path.expanduser(_DEFAULT_PATH)  # noqa: PTH111  Path.expanduser() raises without a home directory
    paths = [kubeconfig] if kubeconfig else search_path.split(os.pathsep)
    in_pod = os.environ.get("KUBERNETES_SERVICE_HOST")
    with _translate_errors(paths):
        if (kubeconfig or not in_pod) and not any(map(os.path.exists, paths)):
            raise ValueError(
                "it does not exist. Select another one with --kubeconfig or KUBECONFIG"
            )
        config = _merge(paths)
        name = context or config.current_context
        # An empty name selects the context that has no name, or else the cluster that has none.
        exists = name in config.contexts or (not name and "" in config.clusters)
        if in_pod and not name and not exists:
            file = credentials.SERVICE_ACCOUNT / "namespace"
            namespace = file.read_text("utf-8").strip() if file.exists() else "default"
            return KubeContext(
                paths, None, os.environ.get("POD_NAMESPACE") or namespace, can_prompt
            )

        if not exists:
            problem = f"it has no context {name!r}" if name else "it has no current context"
            remedy = "--context" if context else "kubectl config use-context"
            known = ", ".join(config.contexts) or "none"
            raise ValueError(f"{problem}. Select one with {remedy}: {known}")
        return KubeContext(paths, name, config.select(name).namespace, can_prompt)


def _without_credentials_for_http(selection: Selection) -> Selection:
    """Like kubectl, remove the credentials if the server's URL starts with ``http://``.

    Only the impersonation fields (``as``, ``as-groups`` and so on) are kept.
    """
    if not str(selection.cluster.get("server")).lower().startswith("http://"):
        return selection
    user = {name: value for name, value in selection.user.items() if name.split("-")[0] == "as"}
    return selection._replace(user=user)


@contextlib.contextmanager
def _translate_errors(paths: Sequence[str]) -> Iterator[None]:
    failure = f"cannot use the kubeconfig {os.pathsep.join(paths)}"
    try:
        yield
    except ExecPluginError as error:
        raise InspectionError(f"cannot log in: {error}") from error
    except Exception as error:  # a field of the wrong type can cause almost any exception
        raise InspectionError(f"{failure}: {error}") from error


def _merge(paths: Sequence[str]) -> Kubeconfig:
    return read_files(filter(Path.exists, map(Path, filter(None, paths))))
