"""The sections of the installation guides that tests follow, and the release that they mention."""

from __future__ import annotations

import enum
import re
import subprocess
from typing import TYPE_CHECKING

from agent import __version__
from tests.support import programs
from tests.support.deploy.doc_commands import Example, read_examples
from tests.support.paths import ROOT
from tests.support.user_env import user_environment

if TYPE_CHECKING:
    from pathlib import Path

NEW_CLUSTER = "docs/install.md"
_REPLACE = "docs/install/replace-kube-proxy.md"
_ROLL_BACK = "docs/install/roll-back.md"
_FROM_IPVS = "docs/install/from-ipvs.md"
_SWITCH = "docs/install/switch-modes.md"
_UPGRADE = "docs/install/upgrade-and-uninstall.md"
_CHANGELOG = "CHANGELOG.md"
RELEASED_IMAGE = "ghcr.io/acme/proxy"


class Section(enum.Enum):
    """The page and heading of each section."""

    INSTALL_WITH_HELM = NEW_CLUSTER, "Helm"
    INSTALL_WITH_KUSTOMIZE = NEW_CLUSTER, "kustomize"
    INSTALL_ALONGSIDE = NEW_CLUSTER, "Alongside a running kube-proxy"
    OTHER_DISTRIBUTIONS = _REPLACE, "Other distributions"
    CHECK_MODE = _REPLACE, "Check kube-proxy's mode"
    INSTALL = _REPLACE, "Install onenth"
    PATCH_KUBE_PROXY = _REPLACE, "Patch kube-proxy"
    MIGRATE_CANARY = _REPLACE, "2. Migrate a canary node"
    MIGRATE_ALL = _REPLACE, "3. Migrate the remaining nodes"
    CLOSE_DEFAULTS = _REPLACE, "Optional: close external IPs and 127.0.0.1"
    MAKE_DEFAULT = _REPLACE, "Optional: make onenth the default"
    UNDO_DEFAULT = _REPLACE, "Make kube-proxy the default again"
    PATCH_AGAIN = _REPLACE, "If kube-proxy comes back"
    ROLL_BACK_CANARY = _ROLL_BACK, "One node"
    ROLL_BACK_ALL = _ROLL_BACK, "All nodes"
    CHECK_ROLLBACK = _ROLL_BACK, "2. Check the result"
    ENABLE_MIGRATION = _ROLL_BACK, "If the cluster has no kube-proxy"
    UNINSTALL = _ROLL_BACK, "Uninstall onenth"
    CHECK_IPVS_SCHEDULER = _FROM_IPVS, "1. Check the scheduler"
    CHECK_IPVS_CANARY = _FROM_IPVS, "4. Check the canary"
    CHECK_KERNELS = _SWITCH, "1. Check what changes"
    SWITCH_CANARY = _SWITCH, "2. Switch a canary node"
    SWITCH_ALL = _SWITCH, "3. Switch the remaining nodes"
    CHECK_SWITCH = _SWITCH, "4. Check the result"
    SWITCH_BACK = _SWITCH, "Go back"
    CHANGE_SETTING = _UPGRADE, "Change a setting"
    UPGRADE = _UPGRADE, "Upgrade"
    PASS_DOWN_NODE = _UPGRADE, "If a rollout stalls"
    UNDO = _UPGRADE, "Undo a change"
    CLEAN_UP_WITH_HELM = _UPGRADE, "With Helm"
    CLEAN_UP_WITH_KUSTOMIZE = _UPGRADE, "With kustomize"
    DROP_PRIVILEGES = "docs/security.md", "Privileges"
    ALLOW_EXTERNAL_IPS = "docs/security.md", "Restrict external IPs"
    FIND_EXTERNAL_IPS = _CHANGELOG, "Unreleased"
    UPGRADE_WITH_VALUES = _CHANGELOG, "Upgrade with all the values that you need"
    GRANT_EVENTS = _CHANGELOG, "If you manage the agent's RBAC"
    REMOVE_FULL = _CHANGELOG, "If a Service is annotated with `full`"
    ASK_FOR_FULL = _CHANGELOG, "If open connections must leave a dead node quickly"
    OPEN_OTHER_FAMILY = _CHANGELOG, "If a load balancer has source ranges"

    @property
    def examples(self) -> list[Example]:
        """The section's commands, with their documented output."""
        return read_examples(*self.value)

    @property
    def shell_functions(self) -> str:
        """The page's ``bash`` code blocks, which load shell functions that its commands call."""
        # Readers of the IPVS guide are in the middle of the main one.
        name = _REPLACE if self.value[0] == _FROM_IPVS else self.value[0]
        page = (ROOT / name).read_text("utf-8")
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
