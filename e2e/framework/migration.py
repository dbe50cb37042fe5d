"""Run the commands in docs/install/ that migrate a cluster from kube-proxy and roll it back."""

from __future__ import annotations

import enum
import os
import re
from typing import TYPE_CHECKING

from e2e.framework.shell import run
from tests.support import programs
from tests.support.doc_commands import Example, read_examples
from tests.support.paths import DEPLOY, ROOT

if TYPE_CHECKING:
    from pathlib import Path

    from e2e.framework.cluster import Cluster

_REPLACE = "docs/install/replace-kube-proxy.md"
_ROLL_BACK = "docs/install/roll-back.md"
_FROM_IPVS = "docs/install/from-ipvs.md"


class Section(enum.Enum):
    """The page and heading of each section that e2e/test_migration.py executes."""

    CHECK_MODE = _REPLACE, "1. Check kube-proxy's mode"
    INSTALL = _REPLACE, "2. Install onenth"
    PATCH_KUBE_PROXY = _REPLACE, "3. Keep kube-proxy off onenth's nodes"
    MIGRATE_CANARY = _REPLACE, "4. Migrate a canary node"
    MIGRATE_ALL = _REPLACE, "5. Migrate the remaining nodes"
    REMOVE_KUBE_PROXY = _REPLACE, "6. Remove kube-proxy"
    CHECK_MIGRATION = _REPLACE, "7. Check the result"
    ROLL_BACK_CANARY = _ROLL_BACK, "One node"
    ROLL_BACK_ALL = _ROLL_BACK, "All nodes"
    CHECK_ROLLBACK = _ROLL_BACK, "2. Check the result"
    RESTORE_IMAGE = _ROLL_BACK, "If a node doesn't finish"
    RESTORE_KUBE_PROXY = _ROLL_BACK, "If you deleted kube-proxy"
    UNINSTALL = _ROLL_BACK, "Uninstall onenth"
    CHECK_IPVS_SCHEDULER = _FROM_IPVS, "1. Check the scheduler"
    CHECK_IPVS_CANARY = _FROM_IPVS, "4. Check the canary"

    @property
    def examples(self) -> list[Example]:
        """The section's commands, with their documented output."""
        return read_examples(*self.value)

    @property
    def shell_functions(self) -> str:
        """The page's ``bash`` code blocks, which define shell functions that its commands call."""
        page = (ROOT / self.value[0]).read_text("utf-8")
        return "".join(re.findall(r"```bash\n(.*?)```", page, re.DOTALL))


class Operator:
    """Simulates an administrator who pastes the documented commands into bash.

    Only two placeholders are changed: the image registry, and the name of the canary, which is the
    node that is migrated first.

    Args:
        cluster: The cluster to migrate. Its first node is the canary.
        directory: An empty working directory.
    """

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        (directory / "deploy").symlink_to(DEPLOY)
        self._directory = directory
        self._canary = cluster.nodes[0].name
        # Drop the HELM_* environment variables, which could point Helm at another cluster.
        self._env = {key: value for key, value in os.environ.items() if not key.startswith("HELM_")}
        self._env |= {"KUBECONFIG": str(cluster.kubectl.kubeconfig), "PATH": programs.search_path()}

    def shell(self, script: str) -> str:
        """Run a script and return its standard output. Raises CommandError if it fails."""
        argv = ("bash", "-o", "pipefail", "-c", script)
        return run(*argv, env=self._env, cwd=self._directory).stdout

    def follow(self, *sections: Section) -> str:
        """Run every command in the sections, and return the combined output."""
        outputs = []
        for section in sections:
            for example in section.examples:
                command = example.command.replace("registry.example/", "")
                command = command.replace("worker-1", self._canary)
                outputs.append(self.shell(section.shell_functions + command))
                print(f"$ {command}\n{outputs[-1]}")  # noqa: T201  pytest shows this on failure
        return "".join(outputs)

    def check(self, section: Section) -> None:
        """Run a section, and assert that it prints every line of its documented output."""
        printed = self.follow(section).splitlines()
        documented = [line for example in section.examples for line in example.output]
        assert documented
        assert set(documented) <= set(printed), printed
