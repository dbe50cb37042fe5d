"""Structured logging: by default, text on a terminal and one JSON object per line elsewhere.

Log an event with ``logs.get().info("event", key=value)``. structlog formats it and the standard
``logging`` module writes it, so warnings from other libraries share the same stream and format.
"""

import contextlib
import logging
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Literal, TextIO, cast

if TYPE_CHECKING:
    from structlog.typing import EventDict, FilteringBoundLogger, Processor

LogFormat = Literal["auto", "console", "text", "json"]
#: The verbosity at which debug logs are enabled, following klog's convention.
_DEBUG_VERBOSITY = 4


def get(**context: object) -> FilteringBoundLogger:
    """Return a logger that adds the ``context`` keys to every event.

    Until ``setup`` is called, only warnings and errors are logged, as text on stderr.
    """
    return cast("FilteringBoundLogger", _LazyLogger(context))


class _LazyLogger:
    """Defers the cost of importing structlog until first use, as most CLI commands log nothing."""

    def __init__(self, context: dict[str, object]) -> None:
        self._context = context

    def __getattr__(self, name: str) -> Any:
        import structlog  # noqa: PLC0415

        if not structlog.is_configured():
            # ``setup`` hasn't run, as in most CLI commands. Keep stdout for the command's output.
            _configure(sys.stderr, logging.WARNING, console=True)
        return getattr(structlog.get_logger(**self._context), name)


def setup(log_format: LogFormat, verbosity: int = 0, stream: TextIO | None = None) -> None:
    """Configure logging for the whole process.

    Args:
        log_format: ``console`` and ``text`` are synonyms. ``auto`` selects text if the stream is a
            terminal, and JSON otherwise.
        verbosity: A klog-style level, where 4 or higher enables debug logs.
        stream: Where to write, or None for stdout.
    """
    output = sys.stdout if stream is None else stream
    console = output.isatty() if log_format == "auto" else log_format != "json"
    level = logging.DEBUG if verbosity >= _DEBUG_VERBOSITY else logging.INFO
    _configure(output, level, console=console)


@contextlib.contextmanager
def silenced() -> Iterator[None]:
    """Suppress logging in all threads for the duration of the ``with`` block."""
    logging.disable()
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


def _configure(output: TextIO, level: int, *, console: bool) -> None:
    import structlog  # noqa: PLC0415  see _LazyLogger

    common: list[Processor] = [
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderers: list[Processor]
    if console:
        plain = structlog.dev.plain_traceback
        text = structlog.dev.ConsoleRenderer(colors=output.isatty(), exception_formatter=plain)
        renderers = [_escape, text]
    else:
        # Render tracebacks as structured JSON, omitting local variables, which may hold secrets.
        tracebacks = structlog.tracebacks.ExceptionDictTransformer(show_locals=False, max_frames=20)
        json = structlog.processors.JSONRenderer(default=lambda x: getattr(x, "value", str(x)))
        renderers = [structlog.processors.ExceptionRenderer(tracebacks), _sort_keys, json]

    handler = logging.StreamHandler(output)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.stdlib.add_logger_name, *common],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
        )
    )
    logging.basicConfig(handlers=[handler], level=logging.WARNING, force=True)
    logging.raiseExceptions = False  # a closed pipe or a full disk must not stop the agent

    logger = logging.getLogger("onenth")
    logger.setLevel(level)
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *common,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        wrapper_class=structlog.stdlib.BoundLogger,
        logger_factory=lambda *_: logger,
    )


def _sort_keys(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Move the timestamp, level and event to the front, so that JSON lines are easy to scan."""
    first = {key: event.pop(key) for key in ("timestamp", "level", "event")}
    return {**first, **event}


def _escape(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Escape control characters, so that untrusted API objects can't inject terminal sequences."""
    for key, value in event.items():
        if isinstance(value, str) and not value.isprintable():
            event[key] = value.encode("unicode_escape").decode("ascii")
    return event
