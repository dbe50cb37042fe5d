"""Install onenth as the image does: with its Python, and only the runtime dependencies.

In the development environment, the agent has an older Python, and its libraries load optional
packages such as rich. That would add half to a small cluster's memory.
"""

import functools
import re
import subprocess

from tests.support.paths import ROOT

_DOCKERFILE = (ROOT / "Dockerfile").read_text("utf-8")
_PYTHON_VERSION = re.findall(r"FROM python:([\d.]+)", _DOCKERFILE)[0]
_DIRECTORY = ROOT / "build/bench-install"
#: The image's environment, but with bytecode writes allowed: this machine's Python may have none.
ENVIRONMENT = dict(re.findall(r"\b(PYTHONUNBUFFERED|TMPDIR|GLIBC_TUNABLES)=(\S+)", _DOCKERFILE))


@functools.cache
def onenth() -> str:
    """Install the checkout, and return the command's path. uv downloads a missing Python."""
    _uv("venv", "--clear", "--no-project", "--python", _PYTHON_VERSION, str(_DIRECTORY))
    install = ("pip", "install", "--python", str(_DIRECTORY))
    install += ("--constraints", "requirements.lock", "--build-constraints", "requirements.lock")
    _uv(*install, "--requirements", "pyproject.toml")
    _uv(*install, "--no-deps", "--reinstall-package", "onenth", ".")
    precompile = ("-X", "no_debug_ranges", ROOT / "hack/precompile.py")
    subprocess.run([_DIRECTORY / "bin/python", *precompile], check=True)
    return str(_DIRECTORY / "bin/onenth")


def _uv(*arguments: str) -> None:
    subprocess.run([ROOT / "hack/uv.sh", "--quiet", *arguments], check=True)
