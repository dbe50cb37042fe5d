"""Checks that generated files are up to date. If one fails, run ``make install-yaml``."""

from __future__ import annotations

import pytest
import yaml

from agent.config.click_options import SETTINGS
from hack import dashboard
from tests.support.kustomize import render
from tests.support.paths import DEPLOY

CHART_COPIES = sorted(path.name for path in (DEPLOY / "chart/files").iterdir())


def test_install_yaml_matches_the_kustomize_base() -> None:
    objects = yaml.safe_load_all((DEPLOY / "install.yaml").read_text("utf-8"))

    assert list(objects) == render("base")


def test_the_dashboard_matches_its_generators_output() -> None:
    assert dashboard.TARGET.read_text("utf-8") == dashboard.text()


def test_the_chart_lists_exactly_the_agents_variables() -> None:
    _comment, *listed = (DEPLOY / "chart/settings.txt").read_text("utf-8").splitlines()

    assert set(listed) == {"ONENTH_CONFIG", *(setting.envvar[0] for setting in SETTINGS.values())}


@pytest.mark.parametrize("name", CHART_COPIES)
def test_chart_files_match_the_monitoring_components_originals(name: str) -> None:
    original = DEPLOY / "components/monitoring" / name

    assert (DEPLOY / "chart/files" / name).read_bytes() == original.read_bytes()
