"""Select a cluster, user and namespace from kubeconfig files, the same way kubectl does.

We merge the files ourselves because the official Python client does it differently. It rejects
empty files, and takes ``current-context`` from the last file rather than the first, so it could end
up talking to a different cluster than kubectl.

https://kubernetes.io/docs/concepts/configuration/organize-cluster-access-kubeconfig/#merging-kubeconfig-files
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import yaml

from agent.cluster import credentials
from agent.cluster.exec_plugin import ExecPluginError
from agent.errors import InspectionError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_DEFAULT_PATH = "~/.kube/config"
#: The fields that hold file paths, for each kind of kubeconfig entry. Relative paths are resolved
#: against the directory of the kubeconfig that contains them.
_PATH_FIELDS = {
    "cluster": ("certificate-authority",),
    "user": ("client-certificate", "client-key", "tokenFile"),
    "context": (),
}


class KubeContext(NamedTuple):
    """The selected kubeconfig context. Credentials aren't loaded until ``log_in`` is called.

    Attributes:
        paths: The kubeconfig files, highest precedence first.
        name: The context's name, or empty to use the pod's service account.
        can_prompt: Whether an exec credential plugin may prompt the user.
    """

    paths: Sequence[str]
    name: str
    namespace: str
    can_prompt: bool

    def log_in(self, api_server: str = "") -> credentials.Credentials:
        """Reread the kubeconfig and load the credentials, running the exec plugin if there is one.

        Raises:
            InspectionError: The kubeconfig is missing or invalid, or the exec plugin failed.
            SourceError: The service account's files can't be read.
        """
        if not self.name:
            return credentials.read_service_account(credentials.SERVICE_ACCOUNT, api_server)
        with _translate_errors(self.paths):
            content = _merge(self.paths) | {"current-context": self.name}
            _strip_credentials_for_http(content)
            return credentials.load_credentials(content, Path(), can_prompt=self.can_prompt)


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
        content = _merge(paths)
        name = context or content["current-context"]
        if in_pod and not name:
            file = credentials.SERVICE_ACCOUNT / "namespace"
            namespace = file.read_text("utf-8").strip() if file.exists() else "default"
            return KubeContext(paths, "", os.environ.get("POD_NAMESPACE") or namespace, can_prompt)

        known = {entry["name"]: entry["context"] for entry in content["contexts"]}
        if name not in known:
            problem = f"it has no context {name!r}" if name else "it has no current context"
            remedy = "--context" if context else "kubectl config use-context"
            raise ValueError(f"{problem}. Select one with {remedy}: {', '.join(known) or 'none'}")
        return KubeContext(paths, name, str(known[name].get("namespace") or "default"), can_prompt)


def _strip_credentials_for_http(content: dict[str, Any]) -> None:
    """Like kubectl, remove the credentials in place if the server's URL starts with ``http://``.

    Only the impersonation fields (``as``, ``as-groups`` and so on) are kept.
    """
    contexts = {entry["name"]: entry["context"] for entry in content["contexts"]}
    clusters = {entry["name"]: entry["cluster"] for entry in content["clusters"]}
    cluster = clusters.get(contexts[content["current-context"]].get("cluster"), {})
    if str(cluster.get("server")).lower().startswith("http://"):
        for entry in content["users"]:
            entry["user"] = {k: v for k, v in entry["user"].items() if k.partition("-")[0] == "as"}


@contextlib.contextmanager
def _translate_errors(paths: Sequence[str]) -> Iterator[None]:
    failure = f"cannot use the kubeconfig {os.pathsep.join(paths)}"
    try:
        yield
    except ExecPluginError as error:
        raise InspectionError(f"cannot log in: {error}") from error
    except yaml.YAMLError as error:  # its message quotes the file and could leak credentials
        raise InspectionError(f"{failure}: it is invalid YAML") from error
    except Exception as error:  # a field of the wrong type can cause almost any exception
        raise InspectionError(f"{failure}: {error}") from error


def _merge(paths: Sequence[str]) -> dict[str, Any]:
    """Merge the kubeconfig files that exist, making the file paths inside them absolute.

    The first file to set ``current-context``, or to define a given cluster, user or context, wins.
    """
    candidates = (Path(path).absolute() for path in paths if path)
    files = {p: credentials.parse_kubeconfig(p) or {} for p in candidates if p.exists()}
    current = next(filter(None, (file.get("current-context") for file in files.values())), "")
    merged: dict[str, Any] = {"current-context": current}
    for kind in _PATH_FIELDS:
        by_name: dict[str, dict[str, Any]] = {}
        for path, file in files.items():
            for entry in file.get(f"{kind}s") or ():
                fields = _resolve_relative_paths(entry.get(kind) or {}, kind, path)
                by_name.setdefault(entry.get("name") or "", fields)
        merged[f"{kind}s"] = [{"name": name, kind: fields} for name, fields in by_name.items()]
    return merged


def _resolve_relative_paths(fields: dict[str, Any], kind: str, file: Path) -> dict[str, Any]:
    """Copy a kubeconfig entry with its paths made absolute, collapsing ``..`` as kubectl does."""
    names = filter(fields.get, _PATH_FIELDS[kind])
    resolved = fields | {name: os.path.normpath(file.parent / fields[name]) for name in names}
    command = (fields.get("exec") or {}).get("command") or ""
    if os.sep in command:  # a bare command name is looked up in PATH
        resolved["exec"] = fields["exec"] | {"command": os.path.normpath(file.parent / command)}
    return resolved
