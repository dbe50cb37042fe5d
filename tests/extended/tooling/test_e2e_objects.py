"""Tests for the e2e framework's manifests and statistics that don't need a cluster."""

from __future__ import annotations

from e2e.framework.connection_streams import max_expected_failures
from e2e.framework.manifests import agent_objects, containers


def test_settings_and_image_reach_the_manifests() -> None:
    """Custom settings are merged with those of the Kustomize overlay for minikube.

    A custom image applies to both of the agent pod's containers.
    """
    objects = agent_objects("minikube", {"ONENTH_DISPATCH": "tree"}, "other:1")
    variables = {item["name"]: item.get("value") for item in containers(objects)[-1]["env"]}
    assert variables["ONENTH_DISPATCH"] == "tree"
    assert variables["ONENTH_API_SERVER"].startswith("https://control-plane.minikube")
    assert [container["image"] for container in containers(objects)] == ["other:1", "other:1"]


def test_the_limit_for_random_failures_is_a_binomial_quantile() -> None:
    """``max_expected_failures`` is the lowest limit with under a 1e-7 chance of being exceeded.

    Suppose that each trial fails half the time. All of 23 trials fail with probability 1.2e-7,
    which is above 1e-7, so the limit must allow 23 failures. All of 24 trials fail with probability
    6e-8, which is rare enough to ignore, so the limit stays at 23.
    """
    assert [max_expected_failures(trials, 0.5) for trials in (0, 23, 24)] == [0, 23, 23]
    assert 0.06 < max_expected_failures(2500, 0.04) / 2500 < 0.065
