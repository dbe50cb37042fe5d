"""Renders the kustomizations in deploy/ with ``kubectl kustomize``."""

import functools
import subprocess
from typing import Any

import yaml

from tests.support import programs
from tests.support.paths import DEPLOY


def render(directory: str) -> list[dict[str, Any]]:
    """Return the objects of a kustomization under deploy/, such as ``overlays/kind``."""
    return list(yaml.load_all(_kustomize(directory), yaml.CSafeLoader))


@functools.cache
def _kustomize(directory: str) -> bytes:
    argv = [programs.require("kubectl"), "kustomize", str(DEPLOY / directory)]
    return subprocess.check_output(argv, timeout=60)
