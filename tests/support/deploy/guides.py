"""The sections of the installation guides that tests follow, and the release that they mention."""

import enum
import re
import subprocess
from pathlib import Path

from agent import __version__
from tests.support import programs
from tests.support.deploy.doc_commands import Example, read_examples
from tests.support.paths import ROOT
from tests.support.user_env import user_environment

NEW_CLUSTER = "docs/install.md"
_MIGRATE = "docs/migrate.md"
_UPGRADE = "docs/upgrade.md"
RELEASED_IMAGE = "ghcr.io/acme/proxy"
#: Changes the chart values that follow it.
SET = "helm upgrade onenth deploy/chart -n kube-system --reset-then-reuse-values --set"


class Section(enum.Enum):
    """The page and heading of each section."""

    INSTALL_WITH_HELM = NEW_CLUSTER, "Helm"
    INSTALL_WITH_KUSTOMIZE = NEW_CLUSTER, "kustomize"
    INSTALL_ALONGSIDE = NEW_CLUSTER, "Alongside a running kube-proxy"
    CHECK_MODE = _MIGRATE, "1. Prepare"
    INSTALL = _MIGRATE, "Install onenth"
    PATCH_KUBE_PROXY = _MIGRATE, "Patch kube-proxy"
    MIGRATE_CANARY = _MIGRATE, "2. Migrate a canary node"
    MIGRATE_ALL = _MIGRATE, "3. Migrate the remaining nodes"
    CLOSE_DEFAULTS = _MIGRATE, "Close external IPs and 127.0.0.1"
    MAKE_DEFAULT = _MIGRATE, "Make onenth the default"
    UNDO_DEFAULT = _MIGRATE, "Make kube-proxy the default again"
    PATCH_AGAIN = _MIGRATE, "If kube-proxy comes back"
    ROLL_BACK_CANARY = _MIGRATE, "Roll back"
    ROLL_BACK_ALL = _MIGRATE, "All nodes"
    CHECK_ROLLBACK = _MIGRATE, "If a node doesn't finish"
    ENABLE_MIGRATION = _MIGRATE, "If the cluster has no kube-proxy"
    UNINSTALL = _MIGRATE, "Uninstall onenth"
    CHECK_IPVS_CANARY = _MIGRATE, "What depends on kube-ipvs0"
    TRY_ONE_NODE = _UPGRADE, "Try one node first"
    CONTINUE_ROLLOUT = _UPGRADE, "Continue with the other nodes"
    CHANGE_SETTING = _UPGRADE, "Change a setting"
    UPGRADE = _UPGRADE, "Upgrade"
    UPGRADE_CHECKOUT = _UPGRADE, "From a checkout"
    PASS_DOWN_NODE = _UPGRADE, "If a rollout stalls"
    UNDO = _UPGRADE, "Undo a change"
    CLEAN_UP_WITH_HELM = _UPGRADE, "With Helm"
    CLEAN_UP_WITH_KUSTOMIZE = _UPGRADE, "With kustomize"
    DROP_PRIVILEGES = "docs/security.md", "Privileges"
    ALLOW_EXTERNAL_IPS = "docs/security.md", "Restrict external IPs"
    EXTRACT_ALERTS = "docs/monitor.md", "With plain Prometheus"

    @property
    def examples(self) -> list[Example]:
        """The section's commands, with their documented output."""
        return read_examples(*self.value)

    @property
    def shell_functions(self) -> str:
        """The page's ``bash`` code blocks, which load shell functions that its commands call."""
        page = (ROOT / self.value[0]).read_text("utf-8")
        return "".join(re.findall(r"```bash\n(.*?)```", page, re.DOTALL))


def build_release(directory: Path) -> None:
    """Build a release in ``directory`` for the made-up GitHub repository Acme/Proxy."""
    programs.require("helm")
    argv = [str(ROOT / "hack/release.sh"), "Acme/Proxy", str(directory)]
    subprocess.run(argv, env=user_environment(), check=True, capture_output=True)


def unpack_release(release: Path, directory: Path) -> Path:
    """Unpack a release's archive into ``directory``, and return where to run the guides."""
    archive = release / f"onenth-deploy-{__version__}.tar.gz"
    subprocess.run([programs.require("tar"), "-xf", archive, "-C", directory], check=True)
    return directory / f"onenth-{__version__}"
