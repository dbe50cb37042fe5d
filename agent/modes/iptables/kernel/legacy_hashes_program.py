"""Print a hash of each requested chain in an iptables-legacy table.

The agent runs this script in a child process (see ``legacy_hashes.py``) to isolate python-iptables.
That library needs 50 MB for a large table, and it loads libxtables, which exits the process on some
errors. To start quickly, the script imports nothing from the agent.

The arguments are the directory that contains the ``iptc`` package (python-iptables), ``IPv4`` or
``IPv6``, and the table name. Standard input lists one chain name per line. The output has a ``NAME
HEX_HASH`` line for each of those chains that exists. If the input is empty, all of the table's
chains are printed, with empty hashes.
"""

from __future__ import annotations

import _socket
import ctypes
import hashlib
import os
import sys
import types
from importlib.machinery import EXTENSION_SUFFIXES

TYPE_CHECKING = False  # stands in for typing.TYPE_CHECKING, because importing typing is slow
if TYPE_CHECKING:
    from typing import Any

#: Field offsets in ``struct xt_entry_match`` and ``xt_entry_target`` (linux/netfilter/x_tables.h),
#: which consist of a 2-byte size, the name, a 1-byte revision and the data. These are the same on
#: every architecture. Architecture-dependent offsets come from python-iptables.
_NAME_OFFSET, _REVISION_OFFSET = 2, 31
#: The soname versions of the iptables 1.8 shared libraries.
_VERSIONS = {"xtables": 12, "ip4tc": 2, "ip6tc": 2}


def main(directory: str, family: str, table: str) -> None:
    """Hash the chains named on standard input, then exit the process instead of returning."""
    # Without this variable, python-iptables runs ldconfig to locate the xtables extensions.
    os.environ["XTABLES_LIBDIR"] = directory

    # Stub out iptc/__init__.py, which imports modules that we don't need.
    package = sys.modules["iptc"] = types.ModuleType("iptc")
    package.__path__ = [f"{directory}/iptc"]
    # Stub out iptc/util.py, which runs ldconfig to locate each library.
    util: Any = types.ModuleType("iptc.util")
    sys.modules["iptc.util"] = util
    util.load_kernel = lambda _: None
    util.find_libc = lambda: ctypes.CDLL(None)
    util.find_library = lambda name, *_: _load_library(directory, name)
    # Stub out re and shlex, reusing ``util`` as the dummy module. Both are slow to import, and
    # python-iptables only needs them to handle rules as text, which this script never does.
    util.compile = str
    sys.modules.update(re=util, shlex=util, socket=_socket)

    if family == "IPv4":
        from iptc.ip4tc import ipt_entry as entry  # noqa: PLC0415
        from iptc.ip4tc import iptc as library  # noqa: PLC0415
    else:
        from iptc.ip6tc import ip6t_entry as entry  # noqa: PLC0415
        from iptc.ip6tc import ip6tc as library  # noqa: PLC0415
    handle = library.iptc_init(table.encode())
    if not handle:
        sys.exit("cannot open the table")

    chains = sys.stdin.read().split()
    name = None if chains else library.iptc_first_chain(handle)
    while name:
        sys.stdout.buffer.write(name + b" \n")
        name = library.iptc_next_chain(handle)
    for chain in chains:
        if library.iptc_is_chain(chain.encode(), handle):
            sys.stdout.write(f"{chain} {_hash(library, entry, handle, chain.encode())}\n")
    sys.stdout.flush()
    os._exit(0)  # skip interpreter cleanup; the kernel frees the memory faster


def _load_library(directory: str, name: str) -> tuple[ctypes.CDLL, int]:
    """Load a shared library, and return it with its soname version.

    The names in ``_VERSIONS`` are system libraries. Any other name refers to python-iptables' own C
    library in ``directory``, whose version is reported as 0.
    """
    version = _VERSIONS.get(name, 0)
    bundled = f"{directory}/lib{name}{EXTENSION_SUFFIXES[0]}"
    path = f"lib{name}.so.{version}" if version else bundled
    return ctypes.CDLL(path, mode=ctypes.RTLD_GLOBAL), version


def _hash(library: Any, entry: Any, handle: Any, chain: bytes) -> str:
    """Return a hex digest of the matches and targets of a chain's rules, ignoring counters."""
    comefrom_offset, extensions_offset = entry.comefrom.offset, entry.elems.offset
    digest = hashlib.blake2b(digest_size=16)
    rule = library.iptc_first_rule(chain, handle)
    while rule:
        data = ctypes.string_at(rule, rule.contents.next_offset)
        # Hash only the start of the rule's header. The rest holds ``comefrom`` and the counters,
        # which the kernel modifies.
        digest.update(data[:comefrom_offset])

        # The header is followed by a variable-length record for each match, and one for the target.
        start = extensions_offset
        while start < len(data):
            size = int.from_bytes(data[start : start + _NAME_OFFSET], sys.byteorder)
            # The bytes after the name's NUL terminator are uninitialized.
            name = data[start + _NAME_OFFSET : start + _REVISION_OFFSET].partition(b"\0")[0]
            if not name:
                # This is a jump or a standard verdict. A jump is stored as an offset, which shifts
                # when other chains change, so hash the target's name instead.
                digest.update(b"\0" + library.iptc_get_target(rule, handle) + b"\0")
                break
            digest.update(name + b"\0" + data[start + _REVISION_OFFSET : start + size])
            start += size
        rule = library.iptc_next_rule(rule, handle)
    return digest.hexdigest()


if __name__ == "__main__":
    main(*sys.argv[1:])
