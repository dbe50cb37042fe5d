"""Tests for ``hack/setup.sh`` and ``hack/uv.sh``. apt-get is stubbed, so it installs nothing."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SETUP = ROOT / "hack/setup.sh"


def stub(path: Path, script: str = "") -> Path:
    """Write a shell script."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return path


def set_up_without_apt_and_gcc(
    directory: Path, purpose: str, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run a copy of ``setup.sh``. PATH holds only basic utilities, and stubs for git and uv."""
    programs = stub(directory / "bin/git").parent
    for name in ("bash", "cat", "dirname", "id", "mktemp", "rm"):
        (programs / name).symlink_to(str(shutil.which(name)))
    stub(directory / "hack/uv.sh")
    for name in (".python-version", ".kubernetes-version"):
        shutil.copy(ROOT / name, directory)
    argv = [shutil.copy(SETUP, directory / "hack"), purpose]
    environment = {"PATH": str(programs), "PYTHON": sys.executable} | environment
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: run `sudo make test`")
@pytest.mark.parametrize(("status", "shown"), [(0, ""), (100, "asked for: update\n")])
def test_setup_leaves_no_temporary_file(tmp_path: Path, status: int, shown: str) -> None:
    """The script captures apt-get's output in a temporary file, and prints it only on failure."""
    stub(tmp_path / "bin/apt-get", f'echo "asked for: $*"; exit {status}')
    left = tmp_path / "tmp"
    left.mkdir()

    done = set_up_without_apt_and_gcc(tmp_path, "run", TMPDIR=str(left))

    assert "installing gcc" in done.stdout
    assert done.stderr == shown
    assert list(left.iterdir()) == []


def test_old_python_is_refused_with_the_version_to_install(tmp_path: Path) -> None:
    old = stub(tmp_path / "old-python", "exit 1")

    done = set_up_without_apt_and_gcc(tmp_path, "lint", PYTHON=str(old))

    assert done.returncode == 3
    assert done.stderr.startswith(f"{old} is not Python 3.14 or newer: install one")


def test_newer_python_is_found_by_its_versioned_name(tmp_path: Path) -> None:
    stub(tmp_path / "bin/python3", "exit 1")
    stub(tmp_path / "bin/python3.19", "echo Python 3.19.0")

    done = set_up_without_apt_and_gcc(tmp_path, "lint", PYTHON="")

    assert "setting up .venv with Python 3.19.0" in done.stdout


@pytest.mark.parametrize(("status", "is_kept"), [(0, True), (1, False)], ids=["recent", "old"])
def test_virtual_environment_is_replaced_only_if_its_python_is_old(
    tmp_path: Path, status: int, *, is_kept: bool
) -> None:
    python = stub(tmp_path / ".venv/bin/python", f"exit {status}")

    set_up_without_apt_and_gcc(tmp_path, "lint").check_returncode()

    assert python.exists() == is_kept


@pytest.mark.parametrize("purpose", ["lint", "docs", "audit"])
def test_checks_need_neither_apt_nor_a_compiler(tmp_path: Path, purpose: str) -> None:
    done = set_up_without_apt_and_gcc(tmp_path, purpose)

    assert (done.returncode, done.stderr) == (0, "")


def test_make_plugin_installs_a_working_plugin_without_a_compiler(tmp_path: Path) -> None:
    """The real uv installs from the package index, with only basic utilities in PATH."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("bash", "dirname", "make", "mktemp", "nproc", "rm", "sed"):
        (programs / name).symlink_to(str(shutil.which(name)))
    environment = os.environ | {
        "PATH": str(programs),
        "PYTHON": sys.executable,
        "UV_TOOL_DIR": str(tmp_path / "tools"),
        "UV_TOOL_BIN_DIR": str(programs),
    }

    subprocess.run([programs / "make", "plugin"], cwd=ROOT, env=environment, check=True)

    # uv could have installed python-iptables from its cache, without building it.
    assert list(tmp_path.glob("tools/**/iptc")) == []
    subprocess.run([programs / "kubectl-onenth", "explain", "--help"], cwd=tmp_path, check=True)


def test_apt_is_not_suggested_on_a_system_without_it(tmp_path: Path) -> None:
    done = set_up_without_apt_and_gcc(tmp_path, "run")

    assert done.returncode == 3
    assert done.stderr.startswith("missing: gcc ")
    assert done.stderr.endswith("install them with your system's package manager\n")


def test_uv_uses_the_index_configured_for_pip() -> None:
    """uv ignores pip's settings, so ``hack/uv.sh`` has to pass them on.

    Nothing listens at the index URL, so uv's connection error reveals which index it tried.
    """
    index = "http://127.0.0.1:9/simple"
    environment = os.environ | {
        "PIP_INDEX_URL": index,
        "UV_DEFAULT_INDEX": "",
        "UV_HTTP_RETRIES": "0",
    }
    done = subprocess.run(
        [SETUP.with_name("uv.sh"), "pip", "compile", "--no-config", "--no-cache", "-"],
        input="click",
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert f"{index}/click/" in done.stderr
