"""Benchmark results ("figures") and their limits, printed as a table or saved as JSON."""

import datetime as dt
import os
import platform
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TextIO

import msgspec

from bench.harness.scale import Scale


class Figure(msgspec.Struct, frozen=True):
    """One benchmark result.

    Attributes:
        name: The label in the result table.
        value: The measured value, in ``unit``.
        unit: The unit of the value and the target, or ``x`` for a ratio.
        target: The pass/fail limit, or None if the value is only informational. Absolute times
            depend on the machine, so they never have a limit.
        is_minimum: True if the target is a minimum, False if it is a maximum.
        note: Text printed after the result, such as the two measurements behind a ratio.
        details: Raw measurements, which only appear in the JSON file.
    """

    name: str
    value: float
    unit: str
    target: float | None = None
    is_minimum: bool = False
    note: str = ""
    details: dict[str, Any] = {}

    @property
    def ratio(self) -> float | None:
        """How close the result is to its target. Anything above 1 is a failure.

        This is ``value / target`` for a maximum, and ``target / value`` for a minimum.

        None if there is no target, or if the value or the target is zero.
        """
        if not self.target or not self.value:
            return None
        return self.target / self.value if self.is_minimum else self.value / self.target

    @property
    def verdict(self) -> str:
        """``held`` if the target was met, ``MISSED`` if not, or empty if there is no target."""
        if self.target is None:
            return ""
        is_met = self.value >= self.target if self.is_minimum else self.value <= self.target
        return "held" if is_met else "MISSED"


_COLUMN_WIDTHS = (64, 11, 12, 5, 6)


def print_header(out: TextIO) -> None:
    """Print the column titles for the rows that ``show`` prints."""
    _print_row(out, "figure", "measured", "target", "ratio", "", "")


def show(figure: Figure, out: TextIO) -> None:
    """Print one result as a table row."""
    target = ""
    if figure.target is not None:
        target = (
            f"{'>=' if figure.is_minimum else '<='} {_number(figure.target)} {figure.unit}".rstrip()
        )
    ratio = "" if figure.ratio is None else f"{figure.ratio:.2f}"
    measured = f"{_number(figure.value)} {figure.unit}".rstrip()
    _print_row(out, figure.name, measured, target, ratio, figure.verdict, figure.note)


def _print_row(out: TextIO, *cells: str) -> None:
    padded = [
        cell.ljust(width) if not index else cell.rjust(width)
        for index, (cell, width) in enumerate(zip(cells, _COLUMN_WIDTHS, strict=False))
    ]
    out.write("  ".join([*padded, *cells[len(_COLUMN_WIDTHS) :]]).rstrip() + "\n")
    out.flush()


def _number(value: float) -> str:
    return f"{value:.3g}" if abs(value) < 1000 else f"{value:,.0f}"


def machine() -> dict[str, Any]:
    """Return the kernel version, Python version, core count and load of this machine."""
    return {
        "kernel": platform.release(),
        "python": platform.python_version(),
        "cores": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
    }


def write(path: Path, figures: Sequence[Figure], scale: Scale, iptables: str) -> None:
    """Save the results as JSON, along with the time, the machine and the scale of the run."""
    document = {
        "at": dt.datetime.now(dt.UTC).isoformat(timespec="seconds"),
        "machine": machine() | {"iptables": iptables},
        "scale": msgspec.to_builtins(scale),
        "figures": [
            msgspec.to_builtins(figure) | {"ratio": figure.ratio, "verdict": figure.verdict}
            for figure in figures
        ],
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n")
