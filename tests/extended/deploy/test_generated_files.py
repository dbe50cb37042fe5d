"""Checks that generated files are up to date. If one fails, run ``make install-yaml``."""

import pytest
import yaml

from agent.proxy.config.click_options import SETTINGS
from hack import dashboard
from tests.support.deploy import helm
from tests.support.paths import DEPLOY


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("base/install.yaml", ""),
        (
            "cleanup.yaml",
            "cleanup: true\nrbac: {create: false}\nserviceAccount: {create: false, name: default}",
        ),
    ],
)
def test_a_plain_manifest_matches_the_chart(name: str, values: str) -> None:
    expected = list(helm.objects(values).values())
    for obj in expected:
        del obj["metadata"]["labels"]["helm.sh/chart"]
        del obj["metadata"]["labels"]["app.kubernetes.io/managed-by"]

    assert list(yaml.safe_load_all((DEPLOY / name).read_text("utf-8"))) == expected


def test_the_dashboard_matches_its_generators_output() -> None:
    assert dashboard.TARGET.read_text("utf-8") == dashboard.text()


def test_the_chart_lists_exactly_the_agents_variables_and_choices() -> None:
    listed = yaml.safe_load((DEPLOY / "chart/settings.yaml").read_text("utf-8"))

    choices = {setting.envvar[0]: list(setting.choices) for setting in SETTINGS.values()}
    assert listed == {"ONENTH_CONFIG": [], **choices}
