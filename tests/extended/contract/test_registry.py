"""Checks of every registered proxy mode that don't need a kernel.

Also checks that mode-independent code doesn't hardcode the name of a mode.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, NoReturn

import pytest

from agent.config.click_options import SETTINGS, default_config
from agent.diagnostics.reader_interface import Dump
from agent.diagnostics.registry import all_readers, configured_reader
from agent.modes.registry import MODES
from agent.state.model import Family, NodeConfig
from agent.state.store import DesiredState
from tests.support.fakes.dumps import sample_store
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.diagnostics.reader_interface import ModeReader


class ForbiddenRunner:
    """A fake subprocess runner that fails the test if it is asked to run anything."""

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> NoReturn:
        pytest.fail(f"ran {argv} with {stdin!r} for at most {timeout} s")


def make_reader(name: str) -> ModeReader:
    """Return the object that diagnostic commands use to read and render a proxy mode's rules.

    It fails the test if it runs a subprocess.
    """
    return configured_reader(default_config().with_mode(name), ForbiddenRunner())


def test_the_mode_setting_offers_exactly_the_registered_modes() -> None:
    assert list(getattr(SETTINGS["mode"].type, "choices", ())) == list(MODES)


def test_every_mode_has_a_reader_in_the_same_order() -> None:
    readers = all_readers(default_config(), ForbiddenRunner())

    assert [type(reader.mode) for reader in readers] == list(MODES.values())


@pytest.mark.parametrize("name", MODES)
def test_a_mode_is_named_after_its_package(name: str) -> None:
    mode = make_reader(name).mode

    assert mode.name == name
    assert type(mode).__module__ == f"agent.modes.{name}.mode"


@pytest.mark.parametrize("name", MODES)
def test_rendering_is_deterministic_and_needs_no_subprocess(name: str) -> None:
    node = NodeConfig(Family.V4, "node-a")

    first, second = (make_reader(name).render(DesiredState(node, sample_store())) for _ in range(2))

    assert "10.96.0.1" in first
    assert first == second


@pytest.mark.parametrize("name", MODES)
def test_a_dump_in_an_unknown_format_is_left_for_the_next_mode(name: str) -> None:
    assert not make_reader(name).parse(Dump("hello\n", "notes.txt"))


def test_mode_independent_code_does_not_hardcode_a_mode_name() -> None:
    """No string literal or attribute equals a mode's name. Longer messages may mention one."""
    exempt = ("modes/", "config/", "nft/", "diagnostics/registry.py")
    exempt_readers = tuple(f"diagnostics/{name}/" for name in MODES)
    places = []
    for path in sorted((ROOT / "agent").rglob("*.py")):
        if path.relative_to(ROOT / "agent").as_posix().startswith(exempt + exempt_readers):
            continue  # nft/ is exempt because "nftables" is the top-level key in nft's JSON
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            match node:
                case ast.Constant(str(word)) | ast.Attribute(attr=word) if word in MODES:
                    places.append(f"{path}:{node.lineno}")

    assert places == []
