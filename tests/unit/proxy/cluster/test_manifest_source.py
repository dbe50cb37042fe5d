"""Tests for reading Kubernetes objects from manifest files instead of an API server.

``load`` reads the files once, while ``ManifestSource`` polls them and sends events. In these tests,
a "list" is a ``ListReplaced`` event. It holds all valid objects of one kind (Service, EndpointSlice
or Node), and reports any errors in its ``rejected`` field.
"""

import io
import json
import os
import queue
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog.testing
import yaml

from agent.proxy.cluster import manifest_source
from agent.proxy.cluster.manifest_parser import ManifestError
from agent.proxy.cluster.manifest_source import Manifests, ManifestSource, find_files, load
from agent.proxy.cluster.objects import REQUIRED_KINDS, Key, Kind, key_of
from agent.proxy.cluster.source import Event, ListReplaced
from tests.support.objects import endpoint_slice, named_node, port, service
from tests.support.threads import running_threads
from tests.support.wait import DEADLINE, until


def _write_atomically(path: Path, text: str) -> Path:
    """Write a file atomically and return its path.

    ``ManifestSource`` assumes that a file is complete once it is unchanged between two polls. A
    plain write truncates the file first, and on a busy machine it could stay empty for that long.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    hidden = path.with_name(".partial")
    hidden.write_text(text)
    return hidden.replace(path)


def _write(path: Path, *objects: dict[str, Any]) -> Path:
    return _write_atomically(path, yaml.safe_dump_all(objects))


def _service_keys(manifests: Manifests) -> list[str]:
    return [str(key_of(obj)) for obj in manifests.services]


def test_yaml_and_json_files_are_loaded_recursively(tmp_path: Path) -> None:
    """Hidden files and files with other suffixes are skipped."""
    _write(
        tmp_path / "a.yaml",
        service("one", "10.96.0.1"),
        service("two", "10.96.0.1"),
        named_node("n"),
    )
    _write(tmp_path / "deep" / "er" / "b.yml", endpoint_slice("one", "10.0.0.1", name="one"))
    (tmp_path / "c.json").write_text(json.dumps(service("three", "10.96.0.1")))
    _write(tmp_path / "notes.txt", service("text", "10.96.0.1"))
    _write(tmp_path / ".hidden.yaml", service("hidden", "10.96.0.1"))
    _write(tmp_path / "..2026_01_01" / "a.yaml", service("old", "10.96.0.1"))
    manifests = load([tmp_path])

    assert _service_keys(manifests) == ["default/one", "default/two", "default/three"]
    assert [str(key_of(obj)) for obj in manifests.slices] == ["default/one"]
    assert [str(key_of(obj)) for obj in manifests.nodes] == ["n"]
    assert (manifests.rejected, manifests.unreadable, manifests.unused) == ((), (), ())


def test_a_dash_reads_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    text = yaml.safe_dump(service("s", "10.96.0.1")).encode()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text)))

    assert _service_keys(load(["-"])) == ["default/s"]


def test_a_pipe_or_a_device_in_a_directory_is_skipped(tmp_path: Path) -> None:
    """Reading a pipe or a device could block forever."""
    os.mkfifo(tmp_path / "pipe.yaml")
    (tmp_path / "zero.yaml").symlink_to("/dev/zero")
    _write(tmp_path / "z.yaml", service("good", "10.96.0.1"))

    assert _service_keys(load([tmp_path])) == ["default/good"]


def test_a_non_utf8_file_name_is_escaped_in_errors(tmp_path: Path) -> None:
    Path(os.fsdecode(os.fsencode(tmp_path) + b"/caf\xe9.yaml")).write_text("[")
    (file,) = load([tmp_path]).unreadable

    assert file.key == Key("", f"{tmp_path}/caf\\xe9.yaml")


def test_a_path_that_cannot_be_reached_is_reported_with_the_cause(tmp_path: Path) -> None:
    loop = tmp_path / "loop"
    loop.symlink_to(loop)

    with pytest.raises(ManifestError, match=r"cannot read .*loop: Too many levels"):
        load([loop])


def test_a_missing_path_is_an_error(tmp_path: Path) -> None:
    """A missing path is probably a typo, so it isn't treated as an empty directory."""
    missing = tmp_path / "nowhere"
    with pytest.raises(ManifestError, match="nowhere does not exist"):
        load([missing])
    with pytest.raises(ManifestError, match="nowhere does not exist"):
        ManifestSource([missing]).start(lambda _: None)
    with pytest.raises(ManifestError, match="cannot be watched"):
        ManifestSource(["-"]).start(lambda _: None)


class _Feed:
    """Starts a ``ManifestSource`` that polls every 20 ms, and queues its events for the test."""

    def __init__(self, *paths: Path, node_name: str | None = None) -> None:
        self.source = ManifestSource(paths, node_name=node_name, poll_seconds=0.02)
        self.events: queue.Queue[Event] = queue.Queue()
        self.source.start(self.events.put)

    def next(self) -> Event:
        return self.events.get(timeout=DEADLINE)

    def next_list(self) -> ListReplaced:
        event = self.next()
        assert isinstance(event, ListReplaced)
        return event

    def initial_lists(self) -> dict[Kind, ListReplaced]:
        """Wait for the initial Service, EndpointSlice and Node lists, and return them by kind."""
        return {event.kind: event for event in (self.next_list() for _ in REQUIRED_KINDS)}

    def next_names(self) -> set[str]:
        """Wait for the next list, and return the names of its objects."""
        return {obj.metadata.name for obj in self.next_list().objects}

    def stays_quiet(self, seconds: float = 0.15) -> bool:
        """Wait up to ``seconds`` for an event, and return True if none arrives."""
        try:
            self.events.get(timeout=seconds)
        except queue.Empty:
            return True
        return False


@pytest.fixture(name="logs")
def _logs() -> Iterator[list[Any]]:
    with structlog.testing.capture_logs() as logs:
        yield logs


@pytest.fixture(name="feed")
def _feed(logs: list[Any]) -> Iterator[Callable[..., _Feed]]:
    """Yield a factory for ``_Feed`` objects, and stop their sources when the test ends."""
    assert logs == []
    feeds: list[_Feed] = []

    def make(*paths: Path, node_name: str | None = None) -> _Feed:
        feeds.append(_Feed(*paths, node_name=node_name))
        return feeds[-1]

    yield make
    for feed in feeds:
        feed.source.stop()


def test_the_source_starts_with_a_list_of_each_kind(
    tmp_path: Path, feed: Callable[..., _Feed]
) -> None:
    """A kind without objects gets an empty list. The Node list has only the agent's own Node."""
    _write(
        tmp_path / "a.yaml", service("s", "10.96.0.1"), named_node("here"), named_node("elsewhere")
    )
    lists = feed(tmp_path, node_name="here").initial_lists()

    assert [obj.metadata.name for obj in lists[Kind.SERVICE].objects] == ["s"]
    assert lists[Kind.SLICE].objects == ()
    assert [obj.metadata.name for obj in lists[Kind.NODE].objects] == ["here"]


def test_an_empty_directory_sends_three_empty_lists_once(
    tmp_path: Path, feed: Callable[..., _Feed], logs: list[Any]
) -> None:
    """Later polls find no change, so they must not send or log anything."""
    source = feed(tmp_path)

    assert {len(event.objects) for event in source.initial_lists().values()} == {0}
    assert source.stays_quiet()
    assert [entry["event"] for entry in logs] == ["manifests read"]


def test_a_changed_file_sends_complete_lists_of_the_changed_kinds(
    tmp_path: Path, feed: Callable[..., _Feed]
) -> None:
    """Adding, editing or deleting a Service resends all Services, but no other kind.

    An edit that leaves the objects unchanged, such as adding a comment, sends nothing.
    """
    _write(tmp_path / "a.yaml", service("a", "10.96.0.1"))
    source = feed(tmp_path)
    source.initial_lists()
    _write(tmp_path / "b.yaml", service("b", "10.96.0.1"))
    assert source.next_names() == {"a", "b"}
    _write(tmp_path / "a.yaml", service("a", "10.96.0.1", ports=[port(81)]))
    event = source.next_list()
    assert event.kind is Kind.SERVICE
    assert len(event.objects) == 2
    (tmp_path / "b.yaml").unlink()
    assert source.next_names() == {"a"}
    (tmp_path / "a.yaml").touch()
    _write_atomically(tmp_path / "a.yaml", (tmp_path / "a.yaml").read_text() + "# a comment\n")
    assert source.stays_quiet()


def test_a_configmap_symlink_swap_is_detected(tmp_path: Path, feed: Callable[..., _Feed]) -> None:
    """The kubelet updates a ConfigMap volume by pointing ``..data`` at a new hidden directory.

    Each file must be read only once, through its visible symlink.
    """
    _write(tmp_path / "..v1" / "a.yaml", service("one", "10.96.0.1"))
    (tmp_path / "..data").symlink_to("..v1")
    (tmp_path / "a.yaml").symlink_to("..data/a.yaml")
    source = feed(tmp_path)
    assert len(source.initial_lists()[Kind.SERVICE].objects) == 1
    _write(tmp_path / "..v2" / "a.yaml", service("two", "10.96.0.1"))
    (tmp_path / "..tmp").symlink_to("..v2")
    (tmp_path / "..tmp").rename(tmp_path / "..data")
    shutil.rmtree(tmp_path / "..v1")

    assert source.next_names() == {"two"}


@pytest.mark.parametrize("text", ["kind: [\n", "", "\n \n"], ids=["syntax", "empty", "blank"])
def test_an_invalid_file_keeps_its_objects(
    tmp_path: Path, feed: Callable[..., _Feed], text: str
) -> None:
    """An unparsable or empty file is reported, but the objects last read from it stay in use.

    Such a file may be half written. In contrast, replacing a file's contents with a comment is
    clearly deliberate, and does remove its objects.
    """
    path = _write(tmp_path / "a.yaml", service("a", "10.96.0.1"))
    source = feed(tmp_path)
    source.initial_lists()
    _write_atomically(path, text)
    event = source.next_list()
    assert [obj.metadata.name for obj in event.objects] == ["a"]
    assert [error.key for error in event.rejected] == [Key("", str(path))]
    assert "its objects are kept" in event.rejected[0].reason
    # Changes to other files are still picked up while a.yaml is invalid.
    _write(tmp_path / "b.yaml", service("b", "10.96.0.1"))
    assert source.next_names() == {"a", "b"}
    _write_atomically(path, "# nothing here any more\n")
    assert source.next_names() == {"b"}


def test_a_missing_path_keeps_its_objects(tmp_path: Path, feed: Callable[..., _Feed]) -> None:
    """A watched directory or file can briefly disappear while it is being replaced."""
    directory, file = tmp_path / "directory", _write(tmp_path / "f.yaml", service("f", "10.96.0.1"))
    _write(directory / "a.yaml", service("a", "10.96.0.1"))
    source = feed(directory, file)
    source.initial_lists()
    directory.rename(tmp_path / "away")
    assert source.next_names() == {"a", "f"}
    file.unlink()
    event = source.next_list()
    assert {obj.metadata.name for obj in event.objects} == {"a", "f"}
    assert [error.key for error in event.rejected] == [
        Key("", str(directory / "a.yaml")),
        Key("", str(file)),
    ]
    (tmp_path / "away").rename(directory)
    assert source.next_names() == {"a", "f"}
    _write(file, service("g", "10.96.0.1"))
    # A new file isn't read until it is unchanged between two polls. Skip any lists sent before
    # then.
    while source.next_names() != {"a", "g"}:
        pass


def test_a_file_is_read_once_it_is_unchanged_between_two_polls(
    tmp_path: Path, feed: Callable[..., _Feed], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that is still being written isn't reread, and doesn't delay reading other files.

    To simulate a slow writer, the test appends to a.yaml before every poll.
    """
    path = _write(tmp_path / "a.yaml", service("a", "10.96.0.1"))
    monkeypatch.setattr(manifest_source, "_MAX_DELAY_SECONDS", DEADLINE)
    source = feed(tmp_path)
    source.initial_lists()
    growing = threading.Event()

    def grow_and_find(directory: Path) -> list[Path]:
        with path.open("a") as file:
            yaml.safe_dump(service("b", "10.96.0.1"), file, explicit_start=True)
        growing.set()
        return find_files(directory)

    monkeypatch.setattr(manifest_source, "find_files", grow_and_find)
    assert growing.wait(DEADLINE)
    _write(tmp_path / "c.yaml", service("c", "10.96.0.1"))
    assert source.next_names() == {"a", "c"}
    monkeypatch.setattr(manifest_source, "find_files", find_files)
    assert source.next_names() == {"a", "b", "c"}


def test_objects_without_rules_are_logged_once(
    tmp_path: Path, feed: Callable[..., _Feed], logs: list[Any]
) -> None:
    _write(tmp_path / "a.yaml", service("a", "10.96.0.1") | {"spec": {"ports": [{"port": 80}]}})
    source = feed(tmp_path)
    source.initial_lists()
    _write(tmp_path / "b.yaml", service("b", "10.96.0.1"))
    source.next()
    (warning,) = [entry for entry in logs if entry["log_level"] == "warning"]

    assert warning["event"] == "object produces no rules"
    assert f"{tmp_path}/a.yaml: Service default/a: it has no clusterIP" in warning["object"]


def test_an_unknown_field_is_logged_once(
    tmp_path: Path, feed: Callable[..., _Feed], logs: list[Any]
) -> None:
    _write(tmp_path / "a.yaml", service("a", "10.96.0.1") | {"sepc": {}})
    source = feed(tmp_path)
    source.initial_lists()
    _write(tmp_path / "b.yaml", service("b", "10.96.0.1"))
    source.next()
    (warning,) = [entry for entry in logs if entry["log_level"] == "warning"]

    assert "a.yaml: Service default/a: ignoring unknown field `sepc`" in warning["object"]


def test_an_object_that_becomes_invalid_is_listed_as_rejected(
    tmp_path: Path, feed: Callable[..., _Feed]
) -> None:
    path = _write(tmp_path / "a.yaml", service("a", "10.96.0.1"), service("b", "10.96.0.1"))
    source = feed(tmp_path)
    source.initial_lists()
    _write(path, service("a", "10.96.0.1"), service("b", "10.96.0.1") | {"spec": 7})
    event = source.next_list()

    assert [obj.metadata.name for obj in event.objects] == ["a"]
    assert [rejected.key for rejected in event.rejected] == [Key("default", "b")]


def test_stop_ends_the_events_and_the_polling_thread(
    tmp_path: Path, feed: Callable[..., _Feed]
) -> None:
    threads_before = running_threads()
    source = feed(tmp_path)
    source.initial_lists()
    source.source.stop()
    _write(tmp_path / "a.yaml", service("a", "10.96.0.1"))

    assert source.stays_quiet()
    until(lambda: running_threads() <= threads_before)


def test_a_renamed_file_keeps_its_objects(tmp_path: Path, feed: Callable[..., _Feed]) -> None:
    """No event is expected, because the objects must not disappear even for a single poll."""
    path = _write(tmp_path / "a.yaml", service("a", "10.96.0.1"))
    source = feed(tmp_path)
    source.initial_lists()
    path.rename(tmp_path / "b.yaml")

    assert source.stays_quiet()


def test_a_file_that_never_stops_changing_is_eventually_read(tmp_path: Path) -> None:
    """The source waits up to two seconds for a file to settle, then reads it anyway."""
    path = _write(tmp_path / "a.yaml", service("a", "10.96.0.1"))
    source, events = ManifestSource([tmp_path], poll_seconds=0.2), queue.Queue[Event]()
    source.start(events.put)
    for number in range(500):
        if events.qsize() > len(REQUIRED_KINDS):
            break
        _write(path, service(f"s{number}", "10.96.0.1"))
        time.sleep(0.01)
    source.stop()

    assert events.qsize() > len(REQUIRED_KINDS)


def test_the_removal_of_an_empty_directory_is_reported(
    tmp_path: Path, feed: Callable[..., _Feed]
) -> None:
    """With no files to report as missing, the source must report the directory itself."""
    source = feed(tmp_path)
    source.initial_lists()
    tmp_path.rmdir()

    assert [error.reason for error in source.next_list().rejected] == [f"{tmp_path} does not exist"]


def test_a_device_cannot_be_watched() -> None:
    """Reading a device could block forever."""
    with pytest.raises(ManifestError, match="regular file"):
        ManifestSource(["/dev/null"]).start(lambda _: None)
