"""Tests for kube-proxy's feature gates, of which only ``AllowServiceExternalIPs`` has an effect."""

from pathlib import Path

import click
import pytest

from agent.proxy.config.loader import load
from agent.proxy.config.settings import address_policy

GATE = "AllowServiceExternalIPs"


@pytest.mark.parametrize(
    ("in_file", "flags", "allowed"),
    [
        ("", "", None),
        (f"{GATE}: true", "", None),
        (f"{GATE}: false", "", ()),
        (f"{GATE}: false", "--feature-gates=Other=true", ()),
        (f"{GATE}: false", f"--feature-gates={GATE}=true", None),
        (f"{GATE}: false", "--allowed-external-ips=192.0.2.0/24", ()),
        (f"{GATE}: true", "--allowed-external-ips=192.0.2.0/24", ("192.0.2.0/24",)),
        ("", f"--feature-gates=Other=true,{GATE}=False", ()),
        ("", f"--feature-gates={GATE}=false --feature-gates=Other=true", ()),
    ],
)
def test_no_external_ip_is_allowed_if_the_gate_is_off(
    tmp_path: Path, in_file: str, flags: str, allowed: tuple[str, ...] | None
) -> None:
    """``allowed`` is None if all IPs are."""
    path = tmp_path / "config.conf"
    path.write_text(f"{{kind: KubeProxyConfiguration, featureGates: {{{in_file}}}}}", "utf-8")

    assert address_policy(load(f"--config={path}", *flags.split()).config).external == allowed


def test_only_the_other_gates_are_reported_as_ignored() -> None:
    (note,) = load(f"--feature-gates=Other=true,{GATE}=false").ignored

    assert note.startswith("--feature-gates=Other=true: ")


def test_a_misspelled_value_is_refused() -> None:
    with pytest.raises(click.UsageError, match="disabled"):
        load(f"--feature-gates={GATE}=disabled")
