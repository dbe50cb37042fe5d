"""Build the libraries that tests inject into a process with LD_PRELOAD."""

import subprocess
from pathlib import Path


def build_library(source: Path, directory: Path) -> Path:
    """Compile a C file into a shared library in ``directory``, and return the library's path."""
    library = directory / f"{source.stem}.so"
    command = ["cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"]
    subprocess.run(command, check=True)
    return library
