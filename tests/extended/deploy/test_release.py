"""Tests of the artifacts from ``make release``, their versions and the publishing workflow."""

import os
import re
import subprocess
import sys
import zipfile
from importlib import resources
from pathlib import Path

import pytest
import yaml

from agent import __version__
from tests.support.deploy import helm
from tests.support.deploy.doc_commands import COMMANDS, INSTALL_PLUGIN, INSTALL_RELEASE
from tests.support.deploy.guides import build_release, unpack_release
from tests.support.paths import ROOT


@pytest.fixture(scope="module", name="out")
def _out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a release for the made-up GitHub repository Acme/Proxy, and return its directory."""
    out = tmp_path_factory.mktemp("release") / "dist"
    build_release(out)
    return out


def test_the_wheel_includes_the_kubectl_plugin(out: Path) -> None:
    with zipfile.ZipFile(out / f"onenth-{__version__}-py3-none-any.whl") as wheel:
        scripts = wheel.read(f"onenth-{__version__}.dist-info/entry_points.txt").decode()
        assert "kubectl_onenth/__main__.py" in wheel.namelist()
    assert "kubectl-onenth = kubectl_onenth.__main__:main" in scripts


def test_the_wheel_includes_the_failover_rules(out: Path) -> None:
    with zipfile.ZipFile(out / f"onenth-{__version__}-py3-none-any.whl") as wheel:
        packaged = {Path(name).name for name in wheel.namelist() if name.endswith(".nft")}
    template = resources.files("agent.failover.table") / "template"
    assert packaged == {file.name for file in template.iterdir()}


def test_release_images_and_urls_name_the_given_repository(out: Path) -> None:
    """release.sh must rewrite every image and runbook URL, in both the manifests and the chart."""
    values = "monitoring.enabled=true,migration.enabled=true"
    chart = helm.output("template", out / f"onenth-{__version__}.tgz", "--set", values)
    manifests = [
        path.read_text("utf-8") for path in out.glob("**/*.yaml") if "chart" not in str(path)
    ]
    text = "\n".join([chart, *manifests])

    images = set(re.findall(r'image: "?([^\s"]+)', text))
    runbooks = set(re.findall(r"runbook_url: (\S+)#", text))
    assert images == {f"ghcr.io/acme/proxy:{__version__}"}
    assert runbooks == {
        f"https://github.com/Acme/Proxy/blob/v{__version__}/docs/operate/runbooks.md"
    }


def test_the_archive_has_every_file_that_the_guides_use(out: Path, tmp_path: Path) -> None:
    paths = {"deploy/migration.sh", *re.findall(r" (deploy/\S+)", " ".join(COMMANDS))}

    directory = unpack_release(out, tmp_path)

    assert [path for path in paths if not (directory / path).exists()] == []


def test_the_chart_and_examples_match_the_package_version() -> None:
    """``make install-yaml`` copies the package's version to the chart and the examples."""
    chart = (ROOT / "deploy/chart/Chart.yaml").read_text("utf-8")

    assert re.findall(r"^(?:appV|v)ersion: (\S+)", chart, re.MULTILINE) == [__version__] * 2
    for example in (ROOT / "docs/try/web.yaml", ROOT / "docs/try/client.yaml"):
        assert f"image: onenth:{__version__}\n" in example.read_text("utf-8")


def test_the_documented_command_installs_the_published_image(out: Path) -> None:
    published = f"{(out / 'charts').read_text('utf-8').strip()}/onenth --version {__version__}"
    # The release checklist replaces the placeholder in the docs, so accept any owner.
    command = re.sub(r"/[^/]+/charts/", "/acme/charts/", INSTALL_RELEASE)
    assert published in command
    command = command.replace(published, str(out / f"onenth-{__version__}.tgz"))
    arguments = command.removeprefix("helm upgrade --install").split()
    arguments.remove("--reset-then-reuse-values")

    text = helm.output("template", *arguments)

    assert f'image: "{(out / "image").read_text("utf-8").strip()}"' in text


def test_the_documented_command_installs_the_plugin_without_a_compiler(
    out: Path, tmp_path: Path
) -> None:
    # hack/uv.sh uses the package index that pip is configured for, and runs in the checkout.
    command = INSTALL_PLUGIN.replace(" uv ", f" {ROOT}/hack/uv.sh ").replace("./", f"{out}/")
    environment = os.environ | {
        "CC": "false",
        "UV_PYTHON": sys.executable,
        "UV_TOOL_DIR": str(tmp_path / "tools"),
        "UV_TOOL_BIN_DIR": str(tmp_path),
    }

    subprocess.run(["/bin/sh", "-c", command], env=environment, check=True)

    # uv could have installed python-iptables from its cache, without building it.
    assert list(tmp_path.glob("tools/**/iptc")) == []
    subprocess.run([tmp_path / "kubectl-onenth", "explain", "--help"], cwd=tmp_path, check=True)


def test_the_workflow_publishes_only_files_that_the_release_contains(out: Path) -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text("utf-8"))
    steps = workflow["jobs"]["publish"]["steps"]
    patterns = re.findall(r"dist/([\w.*-]+)", " ".join(step.get("run", "") for step in steps))

    assert {"onenth-*.whl", "onenth-deploy-*.tar.gz"} < set(patterns)
    assert [pattern for pattern in patterns if not list(out.glob(pattern))] == []
