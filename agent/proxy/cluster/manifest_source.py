"""Read Kubernetes objects from manifest files instead of an API server.

``load`` reads the files once, and ``ManifestSource`` polls them for changes.

Reading a half-written file would make Services disappear. There are two safeguards:

- A modified file is reread only after it has stayed unchanged from one poll to the next, or after
  two seconds if it keeps changing.
- If a file becomes unreadable, unparsable or empty, its previous objects stay in effect. To remove
  the objects, delete the file or replace its content with a YAML comment.

The public functions raise ``ManifestError`` if a path doesn't exist or can't be read.
"""

import os
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from agent import logs, monotonic
from agent.proxy.cluster.manifest_parser import ManifestError, ManifestObject, parse_manifest
from agent.proxy.cluster.objects import (
    LABEL_HEADLESS,
    LABEL_PROXY_NAME,
    LABEL_SERVICE_NAME,
    EndpointSlice,
    Key,
    Kind,
    Node,
    Object,
    Service,
    ServiceCIDR,
    ServicePortSpec,
    SlicePort,
    is_proxied,
    key_of,
)
from agent.proxy.cluster.source import Event, ListReplaced, ObjectRejected

log = logs.get(component=__name__)

_STANDARD_INPUT = Path("-")
_SUFFIXES = {".yaml", ".yml", ".json"}
#: Maximum number of warnings of each kind per reload.
_MAX_WARNINGS = 20
#: A file that never stops changing is read anyway after this long.
_MAX_DELAY_SECONDS = 2.0
_KINDS = {kind.value: kind for kind in Kind}


class Manifests(msgspec.Struct, frozen=True):
    """The merged content of a set of manifest files."""

    services: tuple[Service, ...] = ()  # omits Services with the service-proxy-name label
    slices: tuple[EndpointSlice, ...] = ()  # omits slices labeled headless or service-proxy-name
    nodes: tuple[Node, ...] = ()
    service_cidrs: tuple[ServiceCIDR, ...] = ()
    rejected: tuple[ObjectRejected, ...] = ()  # invalid objects
    unreadable: tuple[ObjectRejected, ...] = ()  # files that couldn't be read or parsed
    unused: tuple[ManifestObject, ...] = ()  # valid objects that produce no rules, with the reason
    warnings: tuple[str, ...] = ()  # about the unknown fields of valid objects


def merge(
    objects: Iterable[ManifestObject], unreadable: Iterable[ObjectRejected] = ()
) -> Manifests:
    """Combine the objects from all files, and work out which of them produce no rules.

    If several have the same kind, namespace and name, the last one wins.
    """
    latest: dict[object, ManifestObject] = {}
    unused = []
    for number, obj in enumerate(objects):
        identity = obj.kind, obj.key or number  # objects without a key are never duplicates
        if previous := latest.get(identity):
            reason = f"overridden by a later definition in {obj.path}"
            unused.append(replace(previous, reason=reason))
        latest[identity] = obj

    used = [obj.object for obj in latest.values()]
    services = tuple(obj for obj in used if isinstance(obj, Service) and is_proxied(obj))
    by_key = {key_of(service): service for service in services}
    for obj in latest.values():
        reason = obj.reason
        if isinstance(obj.object, Service):
            reason = _why_service_is_unused(obj.object)
        elif isinstance(obj.object, EndpointSlice):
            reason = _why_slice_is_unused(obj.object, by_key)
        if obj.is_valid and reason:
            unused.append(replace(obj, reason=reason))

    rejected = []
    for obj in latest.values():
        if not obj.is_valid:
            kind = _KINDS.get(obj.kind, Kind.SERVICE)
            rejected.append(ObjectRejected(kind, obj.key, f"{obj.reason} ({obj.path})"))
    return Manifests(
        services=services,
        slices=tuple(obj for obj in used if isinstance(obj, EndpointSlice) and is_proxied(obj)),
        nodes=tuple(obj for obj in used if isinstance(obj, Node)),
        service_cidrs=tuple(obj for obj in used if isinstance(obj, ServiceCIDR)),
        rejected=tuple(rejected),
        unreadable=tuple(unreadable),
        unused=tuple(unused),
        warnings=tuple(obj.describe(obj.warning) for obj in latest.values() if obj.warning),
    )


def _why_service_is_unused(service: Service) -> str:
    """Explain why a Service produces no rules, or return "" if there is nothing to report."""
    spec = service.spec
    if not is_proxied(service):
        return f"the label {LABEL_PROXY_NAME} assigns it to another proxy"
    if spec.type == "ExternalName" or spec.cluster_ip == "None":
        return "headless and ExternalName Services have no cluster IP to proxy"
    if not spec.cluster_ip:
        return "it has no clusterIP, which the API server assigns (see kubectl get service -o yaml)"
    return "" if spec.ports else "it has no ports"


def _why_slice_is_unused(endpoint_slice: EndpointSlice, services: Mapping[Key, Service]) -> str:
    """Explain why an EndpointSlice produces no rules, or return "" if there's nothing to report."""
    if not is_proxied(endpoint_slice):
        return f"it has the label {LABEL_PROXY_NAME} or {LABEL_HEADLESS}"
    name = (endpoint_slice.metadata.labels or {}).get(LABEL_SERVICE_NAME)
    if not name:
        return ""  # the agent.state package already reports slices with no service-name label

    key = Key(key_of(endpoint_slice).namespace, name)
    service = services.get(key)
    if service is None or _why_service_is_unused(service):
        return f"Service {key} is not in the manifests or produces no rules"
    addresses = service.spec.cluster_ips or [service.spec.cluster_ip or ""]
    if endpoint_slice.address_type not in {"IPv6" if ":" in ip else "IPv4" for ip in addresses}:
        return f"Service {key} has no {endpoint_slice.address_type} address"

    service_ports = _port_labels(service.spec.ports)
    slice_ports = _port_labels(endpoint_slice.ports)
    # Report mismatched ports only if the slice has endpoints. An empty slice is normal.
    if service_ports & slice_ports or not endpoint_slice.endpoints:
        return ""
    return (
        f"it has {_format_ports(slice_ports)}, but Service {key} has {_format_ports(service_ports)}"
    )


def _port_labels(ports: Sequence[ServicePortSpec | SlicePort] | None) -> set[str]:
    return {f"{port.name or '(no name)'}/{port.protocol or 'TCP'}" for port in ports or ()}


def _format_ports(ports: set[str]) -> str:
    return f"port {', '.join(sorted(ports))}" if ports else "no port"


def load(paths: Sequence[str | Path]) -> Manifests:
    """Read and merge the manifests at ``paths``: files, directories, pipes, or ``-`` for stdin.

    Directories are expanded by ``find_files``. A file that can't be parsed doesn't raise an error,
    but is listed in ``Manifests.unreadable``.
    """
    objects: list[ManifestObject] = []
    unreadable = []
    for path in map(Path, paths):
        files = [path] if path == _STANDARD_INPUT else find_files(path)
        for file in files:
            data = _read(file)
            try:
                objects += parse_manifest(_display_name(file), data)
            except ManifestError as error:
                unreadable.append(_rejected_file(_display_name(file), str(error)))
    return merge(objects, unreadable)


def check_watchable(paths: Sequence[str | Path]) -> None:
    """Raise ManifestError if a path is missing, or is stdin, a pipe or a character device."""
    for path in paths:
        if Path(path) == _STANDARD_INPUT:
            raise ManifestError("standard input cannot be watched; pass a file or directory")
        if any(file.is_fifo() or file.is_char_device() for file in find_files(Path(path))):
            raise ManifestError(f"{path} cannot be watched; pass a regular file or a directory")


def find_files(path: Path) -> list[Path]:
    """Return the .yaml, .yml and .json files under a directory, or ``[path]`` for a non-directory.

    The search is recursive and skips hidden files and directories. The result is sorted by path.
    """

    def fail(error: OSError) -> NoReturn:
        raise ManifestError(f"cannot read {error.filename}: {error.strerror}") from error

    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        raise ManifestError(f"{path} does not exist") from None
    except OSError as error:
        fail(error)
    if not stat.S_ISDIR(mode):
        return [path]
    files: list[Path] = []
    for directory, directories, names in os.walk(path, onerror=fail):
        # Hidden entries tend to be duplicates: a ConfigMap volume's ``..data``, or editor backups.
        directories[:] = [name for name in directories if not name.startswith(".")]
        visible = (Path(directory, name) for name in names if not name.startswith("."))
        files += [path for path in visible if path.suffix in _SUFFIXES]
    # Skip pipes and devices, which could block forever. Keep broken symlinks, so they get reported.
    return sorted(path for path in files if path.is_file() or not path.exists())


def _read(path: Path) -> bytes:
    try:
        return sys.stdin.buffer.read() if path == _STANDARD_INPUT else path.read_bytes()
    except OSError as error:
        raise ManifestError(f"cannot read {_display_name(path)}: {error.strerror}") from error


def _display_name(path: Path) -> str:
    """Format a path for messages, escaping any bytes that aren't valid UTF-8."""
    if path == _STANDARD_INPUT:
        return "(standard input)"
    return os.fsencode(path).decode(errors="backslashreplace")


def _rejected_file(name: str, reason: str) -> ObjectRejected:
    """Report an unusable file as if it were an invalid Service named after the file.

    This reuses the code that reports invalid objects in logs, metrics and status.
    """
    return ObjectRejected(Kind.SERVICE, Key("", name), reason)


class _File(msgspec.Struct, frozen=True):
    """A watched file as it was last read."""

    version: tuple[int, ...] = ()  # changes when the file does; empty if never read
    objects: tuple[ManifestObject, ...] = ()  # from its last valid content
    error: str = ""  # why the current content can't be used, if it can't

    def read(self, path: Path, version: tuple[int, ...]) -> _File:
        """Reread the file and return its new state, keeping the old objects if that fails."""
        kept = "; its objects are kept" if self.objects else ""
        try:
            data = _read(path)
            if data.strip() or not kept:
                return _File(version, tuple(parse_manifest(_display_name(path), data)))
            error = f"it is empty{kept} until the file is deleted or contains a comment"
        except ManifestError as failure:
            error = f"{failure}{kept}"
        return _File(version, self.objects, error)


def _version(path: Path) -> tuple[int, ...]:
    """Return a fingerprint for detecting changes to a file, or ``(errno,)`` if stat fails."""
    try:
        status = path.stat()
    except OSError as error:
        return (error.errno or 0,)
    return status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino


class ManifestSource:
    """A source that polls manifests and sends a full list of each kind that changed.

    Args:
        paths: The files and directories to watch.
        node_name: The only Node to send, or None to send all Nodes.
        poll_seconds: The interval between checks for changes.
        service_cidrs: Whether to send ServiceCIDRs too.
        take_nodes: Called with all Nodes, regardless of ``node_name``, whenever the files change.
    """

    def __init__(
        self,
        paths: Sequence[str | Path],
        *,
        node_name: str | None = None,
        poll_seconds: float = 0.5,
        service_cidrs: bool = False,
        take_nodes: Callable[[Sequence[Node]], None] = lambda _nodes: None,
    ) -> None:
        self._take_nodes = take_nodes
        self._sends_service_cidrs = service_cidrs
        self._paths = [Path(path) for path in paths]
        self._node_name = node_name
        self._poll_seconds = poll_seconds
        self._files: dict[Path, _File] = {}
        #: Each file's ``_version`` as of the last poll.
        self._versions: dict[Path, tuple[int, ...]] = {}
        self._due_at = 0.0  # monotonic deadline for reading files that are still changing
        self._errors: dict[Path, str] = {}  # for paths that are missing or can't be listed
        self._sent: dict[Kind, ListReplaced] = {}
        self._logged: dict[str, set[str]] = {}  # the objects that each warning was last true of
        self._stop = monotonic.Event()

    def start(self, put: Callable[[Event], None]) -> None:
        """Start polling in a background thread, which passes events to ``put``.

        The thread begins by sending the full list of objects of each kind.

        Raises:
            ManifestError: A path is missing or can't be watched.
        """
        check_watchable(self._paths)
        threading.Thread(target=self._run, args=(put,), name="manifests", daemon=True).start()

    def stop(self) -> None:
        """Tell the thread to stop sending events, without waiting for it to exit."""
        self._stop.set()

    def _run(self, put: Callable[[Event], None]) -> None:
        while not self._stop.is_set():
            if self._refresh() or not self._sent:
                self._send(put)
            self._stop.wait(self._poll_seconds)

    def _refresh(self) -> bool:
        """Reread modified files, and return whether anything changed, including the errors."""
        before = self._versions
        errors = self._errors
        self._versions = {path: _version(path) for path in self._list_files()}
        read_all = self._versions == before or time.monotonic() >= self._due_at

        # A file that seems deleted may have been renamed, and not yet read under its new name. Keep
        # the old entry until every file has been read, or its objects would briefly vanish.
        paths = self._versions if read_all else [*self._files, *self._versions]
        files = {path: self._files.get(path, _File()) for path in paths}
        for path, version in self._versions.items():
            # A file that changed since the last poll may be half written. Leave it for a later
            # poll, unless the ``_due_at`` deadline has passed.
            is_stable = version == before.get(path)
            if version != files[path].version and (read_all or is_stable):
                files[path] = files[path].read(path, version)
        if read_all:
            self._due_at = time.monotonic() + _MAX_DELAY_SECONDS

        # Compare as lists, because the order of the files decides which duplicate object wins.
        files_changed = list(files.items()) != list(self._files.items())
        self._files = files
        return files_changed or errors != self._errors

    def _list_files(self) -> list[Path]:
        """Return the files to poll, and record in ``_errors`` why a path couldn't be searched.

        If a path is missing or can't be listed, its known files stay in the result, so that they
        are reported as unreadable rather than treated as deleted.
        """
        files: list[Path] = []
        self._errors = {}
        for path in self._paths:
            try:
                files += find_files(path)
            except ManifestError as error:
                kept = [file for file in self._files if path in {file, *file.parents}]
                files += kept
                if path.exists() or not kept:
                    self._errors[path] = str(error)
        return files

    def _send(self, put: Callable[[Event], None]) -> None:
        """Send a ``ListReplaced`` for each kind whose list has changed since it was last sent."""
        errors = {path: file.error for path, file in self._files.items()} | self._errors
        manifests = merge(
            [obj for file in self._files.values() for obj in file.objects],
            [_rejected_file(_display_name(path), error) for path, error in errors.items() if error],
        )
        self._log(manifests)
        self._take_nodes(manifests.nodes)

        nodes = [node for node in manifests.nodes if self._node_name in {None, node.metadata.name}]
        lists: dict[Kind, Sequence[Object]] = {}
        # Send ServiceCIDRs first, so that the agent has them when it writes its initial rules.
        if self._sends_service_cidrs:
            lists[Kind.SERVICE_CIDR] = manifests.service_cidrs
        lists |= {Kind.SERVICE: manifests.services, Kind.SLICE: manifests.slices, Kind.NODE: nodes}

        rejected = (*manifests.rejected, *manifests.unreadable)
        for kind, objects in lists.items():
            of_kind = tuple(obj for obj in rejected if obj.kind is kind)
            event = ListReplaced(kind, tuple(objects), of_kind)
            if self._sent.get(kind) != event and not self._stop.is_set():
                self._sent[kind] = event
                put(event)

    def _log(self, manifests: Manifests) -> None:
        self._warn("object produces no rules", list(map(str, manifests.unused)))
        self._warn("object has an unknown field", manifests.warnings)
        log.info(
            "manifests read",
            services=len(manifests.services),
            slices=len(manifests.slices),
            nodes=len(manifests.nodes),
            rejected=len(manifests.rejected),
            without_rules=len(manifests.unused),
        )

    def _warn(self, event: str, objects: Sequence[str]) -> None:
        new = [obj for obj in objects if obj not in self._logged.get(event, ())]
        self._logged[event] = set(objects)
        for obj in new[:_MAX_WARNINGS]:
            log.warning(event, object=obj)
