"""Make up the failures that an agent reports."""

from typing import Any

from agent.report.status.document import FailingService


def failing(service: str, reason: str = "no_endpoints", **fields: Any) -> FailingService:
    """Return 30 failures, which by default were counted from 12:04:50 until 5 s later."""
    defaults = {
        "port": "80/TCP",
        "connections": 30,
        "age": 10,
        "idle": 5,
        "target": f"{service}:http",
        "since": "2026-01-31T12:04:50Z",
    }
    return FailingService(service=service, reason=reason, **defaults | fields)
