"""Tests for the log formats and levels, and that logging never raises an exception."""

import io
import json
import logging
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from agent import logs


class Terminal(io.StringIO):
    """An in-memory stream that claims to be a TTY."""

    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo each test's changes to the global structlog configuration and the root logger."""
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    config = structlog.get_config() if structlog.is_configured() else None
    yield
    if config is None:
        structlog.reset_defaults()
    else:
        structlog.configure(**config)
    root.handlers[:] = handlers
    root.setLevel(level)


def json_lines(stream: io.StringIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_json_lines_have_time_level_and_event_first() -> None:
    """Each line is one JSON object, with a UTC timestamp and any bound context keys."""
    stream = io.StringIO()
    logs.setup("json", stream=stream)
    logs.get(component="test").info("synced", services=3, family="IPv4")
    (line,) = json_lines(stream)
    assert list(line)[:3] == ["timestamp", "level", "event"]
    assert line["timestamp"].endswith("Z")
    del line["timestamp"]
    assert line == {
        "level": "info",
        "event": "synced",
        "component": "test",
        "services": 3,
        "family": "IPv4",
    }


@pytest.mark.parametrize(
    ("log_format", "stream", "is_json"),
    [
        ("auto", io.StringIO(), True),
        ("auto", Terminal(), False),
        ("json", Terminal(), True),
        ("console", io.StringIO(), False),
    ],
)
def test_the_format_depends_on_the_option_and_the_terminal(
    log_format: Any, stream: io.StringIO, *, is_json: bool
) -> None:
    """The default format is text on a terminal and JSON elsewhere."""
    logs.setup(log_format, stream=stream)
    logs.get().info("hello")
    assert stream.getvalue().startswith("{") is is_json


def test_exceptions_are_values_without_local_variables() -> None:
    """JSON logs contain a structured traceback, but no locals, because those may hold secrets."""
    stream = io.StringIO()
    logs.setup("json", stream=stream)
    secret = "hunter" + "2"
    try:
        [][len(secret)]
    except IndexError:
        logs.get().exception("lost")
    (line,) = json_lines(stream)
    assert line["exception"][0]["exc_type"] == "IndexError"
    assert line["exception"][0]["frames"][-1]["name"].startswith("test_exceptions_are_values")
    assert secret not in stream.getvalue()


@pytest.mark.parametrize(("verbosity", "events"), [(0, ["a"]), (3, ["a"]), (4, ["b", "a"])])
def test_debug_lines_appear_from_verbosity_4(verbosity: int, events: list[str]) -> None:
    """This matches the klog convention, in which ``-v=4`` is the debug level."""
    stream = io.StringIO()
    logs.setup("json", verbosity, stream)
    log = logs.get()
    log.debug("b")
    log.info("a")
    assert [line["event"] for line in json_lines(stream)] == events


def test_libraries_are_logged_at_warning_and_above(monkeypatch: pytest.MonkeyPatch) -> None:
    """Standard ``logging`` records use our format, and appear once even if ``setup`` runs twice."""
    # Remove pytest's log handlers, which fail the test on a record that they can't format.
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    stream = io.StringIO()
    logs.setup("json", stream=stream)
    logs.setup("json", stream=stream)
    logging.getLogger("urllib3.pool").warning("retry %d", 3)
    logging.getLogger("urllib3.pool").info("chatter")
    (line,) = json_lines(stream)
    assert (line["event"], line["logger"]) == ("retry 3", "urllib3.pool")


def test_control_characters_are_escaped() -> None:
    """Untrusted strings can't inject escape sequences or extra lines into console output."""
    stream = Terminal()
    logs.setup("console", stream=stream)
    logs.get().info("\x1b[2Jevil\nline", reason="\x1b]0;title\x07")
    text = stream.getvalue()
    assert "\x1b[2J" not in text
    assert "\x1b]0" not in text
    assert text.count("\n") == 1


@pytest.mark.parametrize(
    "value", [{1, 2}, object(), b"\xff", float("nan"), 2**70, {1: 2}, "\ud800", ValueError("x")]
)
def test_any_value_can_be_logged(value: object) -> None:
    """Values that JSON encoders commonly reject still produce one valid log line."""
    stream = io.StringIO()
    logs.setup("json", stream=stream)
    logs.get().info("odd", value=value)
    (line,) = json_lines(stream)
    assert line["event"] == "odd"


class Pipe(io.StringIO):
    """An in-memory stream whose writes raise BrokenPipeError while ``broken`` is set."""

    broken = False

    def write(self, text: str) -> int:
        if self.broken:
            raise BrokenPipeError
        return super().write(text)


def test_a_broken_pipe_only_loses_lines() -> None:
    """Logging doesn't raise while the pipe is broken, and resumes once it is writable again."""
    stream = Pipe()
    logs.setup("json", stream=stream)
    log = logs.get()
    log.info("one")
    stream.broken = True
    log.info("two")
    log.info("three")
    stream.broken = False
    log.info("four")
    written = json_lines(stream)
    assert [line["event"] for line in written] == ["one", "four"]


def test_logging_to_a_closed_stream_does_not_raise() -> None:
    stream = io.StringIO()
    logs.setup("json", stream=stream)
    stream.close()
    logs.get().info("unheard")


def test_commands_log_to_standard_error() -> None:
    """A process that doesn't call ``logs.setup`` logs only warnings and above, to stderr.

    This keeps stdout free for a CLI command's output.
    """
    code = (
        "from agent import logs; log = logs.get();"
        "log.debug('a detail'); log.info('an event'); log.warning('beware', of='this')"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=True, text=True
    )
    assert result.stdout == ""
    assert result.stderr.split()[1:] == ["[warning", "]", "beware", "of=this"]
