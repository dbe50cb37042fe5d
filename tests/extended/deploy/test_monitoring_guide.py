"""Tests for what the setups in docs/monitor.md expose."""

from tests.support.deploy import helm
from tests.support.deploy.doc_commands import COMMANDS, yaml_example

SERVICE_NAMES = "ONENTH_METRICS_SERVICE_NAMES"


def test_the_guides_values_expose_metrics_without_service_names() -> None:
    agents = str(helm.objects(yaml_example("docs/monitor.md", "monitoring:"))["DaemonSet/onenth"])

    assert "0.0.0.0:10249" in agents
    assert SERVICE_NAMES not in agents


def test_the_guides_command_does_not_turn_on_service_names() -> None:
    (command,) = (command for command in COMMANDS if "monitoring.enabled=true" in command)

    assert SERVICE_NAMES not in command
