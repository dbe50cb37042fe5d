"""Run commands as if the kernel were built without some nftables features.

``make vm BLOCKED_MODULES=...`` boots a VM in which the kernel modules really are unavailable.
Otherwise, an LD_PRELOAD library (``missing_features.c``) hides the features.

According to their published configurations, the kernels that docs/compatibility.md lists are
missing these options:

- minikube's VMs: NF_TABLES.
- Docker Desktop for macOS before 4.35: NFT_NUMGEN.
- Older WSL2: NFT_HASH and NF_CONNTRACK_TIMEOUT.
- Container-Optimized OS with Linux 6.1: NFT_FIB_IPV4 and NFT_FIB_IPV6.
- Raspberry Pi OS, and Fedora up to Linux 6.8: NF_CONNTRACK_TIMEOUT.
"""

import shlex
import shutil
from pathlib import Path

from tests.support import programs
from tests.support.netns.shim import mounted
from tests.support.preload import build_library

#: The modprobe configuration in which hack/vm.sh lists the blocked kernel modules.
_BLOCKED_MODULES = Path("/run/modprobe.d/onenth-blocked.conf")


def without(directory: Path, *features: str) -> list[str]:
    """Return an argv prefix that hides the given kernel features from a command.

    A feature is ``nf_tables``, ``timeout`` (conntrack timeout policies), or the kernel's name for
    an nftables expression, such as ``numgen``. Helper files are written to ``directory``.
    """
    blocked = _BLOCKED_MODULES.read_text().split() if _BLOCKED_MODULES.exists() else []
    hidden = set(features) - {module.removeprefix("nft_") for module in blocked}
    library = build_library(Path(__file__).with_suffix(".c"), directory)
    preload = ["env", f"LD_PRELOAD={library}", f"MISSING_FEATURES= {' '.join(hidden)} "]
    mounts = []
    # The agent doesn't pass LD_PRELOAD on when it runs these binaries. Over each binary, bind-mount
    # a wrapper script that sets the variable again.
    for name in ("nft", "xtables-nft-multi"):
        program = programs.require(name)
        copy = shutil.copy(program, directory / name)
        script = directory / f"{name}.sh"
        script.write_text(f'#!/bin/sh\nexec {shlex.join(preload)} {copy} "$@"\n')
        script.chmod(0o755)
        mounts.append(f"mount --bind {script} {program}")
    return [*mounted(mounts), *preload]
