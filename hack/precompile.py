"""Compile all modules of the running Python's environment, as the image needs them.

Usage: ENVIRONMENT/bin/python -X no_debug_ranges hack/precompile.py

Docstrings and column numbers would stay in the agent's memory, so the bytecode leaves them out.
Unlike ``python -OO``, this keeps the docstrings that a module uses, such as a command's help.
"""

import importlib.util
import py_compile
import re
import sysconfig
from pathlib import Path

_USES_DOCSTRINGS = re.compile(rb"__doc__|@[\w.]*(command|group)\b")

for path in Path(sysconfig.get_path("purelib")).rglob("*.py"):
    py_compile.compile(
        str(path),
        cfile=importlib.util.cache_from_source(path),
        doraise=True,
        optimize=0 if _USES_DOCSTRINGS.search(path.read_bytes()) else 2,
        invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH,
    )
