"""Every way to build onenth records the commit, and gives an agent that works on its own."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agent import __version__
from tests.support.history import EARLIER_COMMITS, RELEASE, check_out
from tests.support.netns.running import Host
from tests.support.objects import endpoint_slice, service
from tests.support.paths import ROOT
from tests.support.user_env import user_environment

BUILD_INPUTS = (
    "agent", "kubectl_onenth", "hatch_build.py", "pyproject.toml", "README.md", "LICENSE",
    ".gitignore",
)  # fmt: skip
GIT = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.com")
UV = ROOT / "hack/uv.sh"


def run(directory: Path, *argv: str | Path) -> str:
    return subprocess.check_output(argv, cwd=directory, env=user_environment(), text=True).strip()


def version_line(directory: Path) -> str:
    """Return the output of ``onenth --version`` for the code in a directory."""
    return run(directory, sys.executable, "-m", "agent", "--version")


def version_in(directory: Path) -> str:
    return version_line(directory).split()[-1]


def version_of_head(checkout: Path) -> str:
    return f"{__version__}+{run(checkout, 'git', 'rev-parse', 'HEAD')[:12]}"


def install_wheel(source: Path, target: Path, *options: str) -> None:
    """Build a wheel, by default from an sdist, and install it without its dependencies."""
    run(ROOT, UV, "build", "--quiet", *options, source, "--out-dir", target)
    (wheel,) = target.glob("*.whl")
    shutil.unpack_archive(wheel, target, "zip")


def edit(checkout: Path, text: str) -> None:
    (checkout / "agent" / "new_module.py").write_text(text, "utf-8")


@pytest.fixture(name="checkout")
def _checkout(tmp_path: Path) -> Path:
    """A repository whose only commit has the current sources."""
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    run(ROOT, "cp", "--recursive", *BUILD_INPUTS, checkout)
    for arguments in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message=Add sources"]):
        run(checkout, *GIT, *arguments)
    return checkout


@pytest.mark.root
@pytest.mark.parametrize("way", ["wheel", "wheel from an sdist", "git URL"])
def test_an_installed_agent_knows_its_commit_and_programs_rules(
    checkout: Path, host: Host, tmp_path: Path, way: str
) -> None:
    target = tmp_path / "installed"
    if way == "git URL":
        pip = (sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile")
        run(tmp_path, *pip, f"--target={target}", f"git+file://{checkout}")
    else:
        install_wheel(checkout, target, *(["--wheel"] if way == "wheel" else []))
    expected = version_of_head(checkout)
    shutil.rmtree(checkout)
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", "10.64.0.11"))

    agent = host.agent(environment={"PYTHONPATH": str(target)}, new_interpreter=True).start()

    agent.wait_rules("10.64.0.11")
    assert "ip onenth-failover" in host.namespace.run(["nft", "list", "tables"]).stdout
    assert f'version="{expected}"' in agent.get("/metrics", 10249).body
    assert expected in agent.get("/statusz", 10249).body


def test_a_checkout_follows_its_commits(checkout: Path) -> None:
    first = version_in(checkout)

    run(checkout, *GIT, "commit", "--no-gpg-sign", "--allow-empty", "--message=Change nothing")

    assert first != version_in(checkout) == version_of_head(checkout)


def test_each_uncommitted_change_to_the_code_is_another_build(checkout: Path) -> None:
    versions = {version_of_head(checkout)}
    for text in ("one = 1", "two = 2"):
        edit(checkout, text)
        versions.add(version_in(checkout))

    assert len(versions) == 3


def test_a_users_own_files_do_not_change_the_build(checkout: Path) -> None:
    (checkout / "monitoring.yaml").touch()

    assert version_in(checkout) == version_of_head(checkout)


def test_sources_without_git_can_be_built(checkout: Path, tmp_path: Path) -> None:
    """The repository around them is someone else's."""
    (checkout / ".git").rename(tmp_path / ".git")

    install_wheel(checkout, tmp_path / "installed", "--wheel")

    assert re.fullmatch(rf"{__version__}\+unknown\.\w{{8}}", version_in(tmp_path / "installed"))


@pytest.mark.parametrize("commit", EARLIER_COMMITS[: EARLIER_COMMITS.index(RELEASE)])
def test_earlier_plugins_recognize_the_longest_version(
    checkout: Path, tmp_path: Path, commit: str
) -> None:
    """They take an agent whose version they can't parse for their own. 0.3.0 compares formats."""
    edit(checkout, "one = 1")
    line = version_line(checkout)
    code = (
        "from kubectl_onenth.reports.responses import CommandOutput, parse_version;"
        f"print(parse_version(CommandOutput(0, b'{line}')))"
    )

    assert run(check_out(commit, tmp_path), sys.executable, "-c", code) == line.split()[-1]
