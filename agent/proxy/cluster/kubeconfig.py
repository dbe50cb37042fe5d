"""Read and merge kubeconfig files the way client-go does.

The official Python client's loader differs in ways that matter. It rejects empty files and unnamed
entries, takes ``current-context`` from the last file rather than the first, and skips TLS
verification if ``insecure-skip-tls-verify`` is the string "false".

Everything here raises ValueError if a kubeconfig is invalid.

https://kubernetes.io/docs/concepts/configuration/organize-cluster-access-kubeconfig/#merging-kubeconfig-files
"""

import contextlib
import functools
import json
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import yaml

from agent.proxy.cluster.manifest_parser import KubernetesLoader
from agent.proxy.cluster.yaml_mistakes import typing_hint

#: The fields of a cluster, user or context, without those that are empty.
Fields = dict[str, Any]

NOT_A_KUBECONFIG = "its kind is not Config, so it is not a kubeconfig"
_read_once = functools.cache(Path.read_bytes)
_PATH_FIELDS = ("certificate-authority", "client-certificate", "client-key", "tokenFile")
#: Booleans in Go's YAML parser, but not in PyYAML.
_SHORT_BOOLEANS = {"y": "true", "Y": "true", "n": "false", "N": "false"}


class _Loader(KubernetesLoader):
    """Reads numbers as strings. No field is numeric, and PyYAML would turn ``12:34`` into 754."""

    yaml_implicit_resolvers = {  # noqa: RUF012  as in PyYAML
        first: [item for item in resolvers if not re.search(":(int|float|value)$", item[0])]
        for first, resolvers in KubernetesLoader.yaml_implicit_resolvers.items()
    }

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Also read an unquoted y or n as a boolean, in the one field where that matters."""
        super().flatten_mapping(node)
        for key, value in node.value:
            is_unquoted = isinstance(value, yaml.ScalarNode) and not value.style
            boolean = _SHORT_BOOLEANS.get(value.value) if is_unquoted else None
            if boolean and key.value == "insecure-skip-tls-verify":
                value.tag, value.value = "tag:yaml.org,2002:bool", boolean


class _Entry(msgspec.Struct):
    name: str = ""
    cluster: Fields = {}
    user: Fields = {}
    context: Fields = {}


class _File(msgspec.Struct, rename="kebab"):
    current_context: str = ""
    clusters: list[_Entry] = []
    users: list[_Entry] = []
    contexts: list[_Entry] = []


class Selection(NamedTuple):
    """What a context refers to. A user that isn't defined has no fields, and so is anonymous."""

    cluster: Fields
    user: Fields
    namespace: str


class Kubeconfig(NamedTuple):
    """The entries of one or more files by name, with absolute paths. A missing name is ""."""

    current_context: str
    clusters: dict[str, Fields]
    users: dict[str, Fields]
    contexts: dict[str, Fields]

    def select(self, name: str) -> Selection:
        """Look up a context. If ``name`` is empty, it needn't exist: all its fields are empty."""
        if name and name not in self.contexts:
            raise ValueError(f"it has no context {name!r}")
        context = self.contexts.get(name, {})
        return Selection(
            self.clusters.get(context.get("cluster", ""), {}),
            self.users.get(context.get("user", ""), {}),
            str(context.get("namespace", "default")),
        )


def read_files(paths: Iterable[Path]) -> Kubeconfig:
    """Merge kubeconfigs. The first one to set ``current-context`` or to define an entry wins.

    Raises OSError if a file can't be read.
    """
    current = ""
    merged: dict[str, dict[str, Fields]] = {"cluster": {}, "user": {}, "context": {}}
    for path in paths:
        file = _parse(path)
        current = current or file.current_context
        for kind, known in merged.items():
            merged[kind] = _entries(file, kind, directory_of(path)) | known
    return Kubeconfig(current, merged["cluster"], merged["user"], merged["context"])


def directory_of(path: Path) -> Path:
    """Return the base of a kubeconfig's relative paths. For a symlink, that is the link's own."""
    return Path(os.path.abspath(path)).parent  # noqa: PTH100  resolve() would follow symlinks


def _parse(path: Path) -> _File:
    """Parse a kubeconfig. A pipe can be read only once, so its content is cached."""
    is_regular = path.is_file() and path.parent not in {Path("/dev"), Path("/dev/fd")}
    content = _decode(path.read_bytes() if is_regular else _read_once(path)) or {}
    if not isinstance(content, dict) or (content.get("kind") or "Config") != "Config":
        raise ValueError(NOT_A_KUBECONFIG)
    return msgspec.convert(_without_nulls(content), _File)


def _decode(data: bytes) -> Any:
    # Try JSON first, because YAML rejects the surrogate pairs that it may escape an emoji with.
    with contextlib.suppress(ValueError):
        return json.loads(data)
    try:
        return next(yaml.load_all(data, _Loader), None)  # client-go ignores further documents
    except yaml.YAMLError as error:
        # Don't pass on the message, which can quote a credential.
        mark = getattr(error, "problem_mark", None)
        where = f" on line {mark.line + 1}" if mark else ""
        raise ValueError(f"it is invalid YAML{where}{typing_hint(data)}") from None


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _without_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value if item is not None]
    return value


def _entries(file: _File, kind: str, directory: Path) -> dict[str, Fields]:
    entries: dict[str, Fields] = {}
    for entry in getattr(file, f"{kind}s"):
        if entry.name in entries:
            raise ValueError(f"it has two {kind}s named {entry.name!r}; remove one of them")
        fields = {name: value for name, value in getattr(entry, kind).items() if value != ""}
        entries[entry.name] = _resolve_relative_paths(fields, directory)
    return entries


def _resolve_relative_paths(fields: Fields, directory: Path) -> Fields:
    """Copy an entry with its paths made absolute, collapsing ``..`` as client-go does."""
    names = filter(fields.get, _PATH_FIELDS)
    resolved = fields | {name: os.path.normpath(directory / fields[name]) for name in names}
    command = fields.get("exec", {}).get("command", "")
    if os.sep in command:  # a bare command name is looked up in PATH
        resolved["exec"] = fields["exec"] | {"command": os.path.normpath(directory / command)}
    return resolved
