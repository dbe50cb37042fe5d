"""A hook for hatchling, the build backend, that records the commit in a wheel or an sdist."""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_COMMIT_FILE = "agent/COMMIT"


class CommitHook(BuildHookInterface):
    """Adds the file that ``agent.build`` reads, without writing to the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the file, unless the sources come from an sdist or stay editable."""
        if version == "editable" or Path(self.root, _COMMIT_FILE).exists():
            return
        self._directory = tempfile.TemporaryDirectory()  # removed when the build's process exits
        file = Path(self._directory.name, "COMMIT")
        argv = [sys.executable, "-B", "-c", "from agent.build import commit; print(commit())"]
        file.write_bytes(subprocess.check_output(argv, cwd=self.root))
        build_data["force_include"][str(file)] = _COMMIT_FILE
