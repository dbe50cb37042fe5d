"""Checks of every registered proxy mode that don't need a kernel.

Also checks that mode-independent code doesn't hardcode the name of a mode.
"""

import ast

import pytest

from agent.addresses import Family
from agent.diagnostics.render import render_rules
from agent.linux.subprocess_runner import SubprocessRunner
from agent.modes import MODES, configured_mode, installed_rules
from agent.proxy.config.click_options import SETTINGS, default_config
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import DesiredState
from tests.support.fakes.dumps import sample_store
from tests.support.paths import ROOT


def test_the_mode_setting_offers_exactly_the_registered_modes() -> None:
    assert list(getattr(SETTINGS["mode"].type, "choices", ())) == list(MODES)


@pytest.mark.parametrize("name", MODES)
def test_a_mode_is_named_after_its_package(name: str) -> None:
    mode = configured_mode(default_config().with_mode(name), SubprocessRunner())

    assert mode.name == name
    assert type(mode).__module__.endswith(f".{name}.mode")


def test_the_installed_rules_of_every_mode_are_registered() -> None:
    modes = installed_rules(SubprocessRunner())

    assert [rules.mode for rules in modes] == list(MODES)


@pytest.mark.parametrize("name", MODES)
def test_rendering_is_deterministic(name: str) -> None:
    config = default_config().with_mode(name)
    node = NodeConfig(Family.V4, "node-a")

    first, second = (render_rules(config, DesiredState(node, sample_store())) for _ in range(2))

    assert "10.96.0.1" in first
    assert first == second


def test_mode_independent_code_does_not_hardcode_a_mode_name() -> None:
    """No string literal or attribute equals a mode's name. Longer messages may mention one."""
    exempt = (
        "modes.py",
        "nftables/",
        "proxy/iptables/",
        "proxy/config/",
        "linux/nft/",
        "diagnostics/",
    )
    places = []
    for path in sorted((ROOT / "agent").rglob("*.py")):
        if path.relative_to(ROOT / "agent").as_posix().startswith(exempt):
            continue  # linux/nft/ is exempt because "nftables" is the top-level key in nft's JSON
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            match node:
                case ast.Constant(str(word)) | ast.Attribute(attr=word) if word in MODES:
                    places.append(f"{path}:{node.lineno}")

    assert places == []
