"""Identify this build, since many commits share a version number.

A wheel, an sdist and the image carry their commit in ``COMMIT_FILE``. A checkout asks git each time
it starts, because an editable install follows its working tree.

hatch_build.py and the Makefile use this module before anything is installed, so it imports only the
standard library, and runs on a distribution's older Python too.
"""

import functools
import hashlib
import subprocess
from pathlib import Path

from agent import __version__

COMMIT_FILE = Path(__file__).resolve().with_name("COMMIT")
_ROOT = COMMIT_FILE.parent.parent
#: What a build is made from. A user's overlays and values files don't make it a different one.
_SOURCES = ("agent", "kubectl_onenth", "pyproject.toml", "requirements.lock", "Dockerfile")


def build_version() -> str:
    """Return the version and the commit, such as ``0.2.0+0a1b2c3d4e5f``."""
    return f"{__version__}+{commit()}"


@functools.cache
def commit() -> str:
    """Return the abbreviated commit, in a form that is valid in an image tag.

    With uncommitted changes, it is ``COMMIT.dirty.DIGEST``, and without git, ``unknown.DIGEST``.
    The digest covers the sources, so that two such builds are equal only if their code is.
    """
    if COMMIT_FILE.exists():
        return COMMIT_FILE.read_text("ascii").strip()
    try:
        head = _git("rev-parse", "HEAD")[:12]
        changes = _git("status", "--porcelain", "--untracked-files=normal", "--", *_SOURCES)
    except (OSError, subprocess.CalledProcessError):
        return f"unknown.{_source_digest()}"
    return f"{head}.dirty.{_source_digest()}" if changes else head


def _git(*arguments: str) -> str:
    # Naming the directory keeps git from finding a repository that the sources were unpacked in.
    argv = ["git", "--no-optional-locks", "--git-dir=.git", *arguments]
    return subprocess.check_output(argv, cwd=_ROOT, stderr=subprocess.DEVNULL, text=True)


def _source_digest() -> str:
    digest = hashlib.sha256()
    for source in _SOURCES:
        for path in sorted([_ROOT / source, *_ROOT.glob(f"{source}/**/*")]):
            if path.is_file() and "__pycache__" not in path.parts:
                digest.update(bytes(path.relative_to(_ROOT)) + b"\0" + path.read_bytes())
    return digest.hexdigest()[:8]
