"""Wrapper scripts that let tests make the agent's iptables and nft commands misbehave.

The wrappers are mounted over ``/usr/sbin`` in the agent's mount namespace, so the tests themselves
still use the real binaries. Each wrapper sources an optional shell snippet, which can fail or hang,
for example, and then runs the real binary.
"""

import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.netns.shim import PROGRAMS

_WRAPPER = """\
#!/bin/sh
real={directory}/real/{program}
[ -e {directory}/snippet ] && . {directory}/snippet
exec "$real" "$@"
"""
_PREPARE = """\
for place in /usr/sbin /sbin; do
    [ -L "$place" ] || mount --bind {directory}/sbin "$place" || exit 9
done
if [ -e {directory}/read-only ]; then
    mount --bind /proc/sys /proc/sys && mount -o remount,bind,ro /proc/sys || exit 9
fi
exec "$@"
"""


class Tools:
    """Creates the wrappers in ``directory``. Start the agent with ``prefix`` to use them."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.sbin = directory / "sbin"
        self.sbin.mkdir(parents=True)
        (directory / "real").mkdir()
        # Include ldconfig, which the mount would hide. python-iptables runs it to find libraries.
        for program in (*PROGRAMS, "nft", "ldconfig"):
            real = shutil.which(program, path="/usr/sbin:/sbin")
            if real is None:
                continue
            shutil.copy(real, directory / "real" / program)
            wrapper = self.sbin / program
            wrapper.write_text(_WRAPPER.format(directory=directory, program=program), "utf-8")
            wrapper.chmod(0o755)

    @property
    def prefix(self) -> Sequence[str]:
        """The command prefix that runs a command with the wrappers mounted."""
        script = _PREPARE.format(directory=self._directory)
        return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"]

    @contextlib.contextmanager
    def doing(self, snippet: str) -> Iterator[None]:
        """Run a shell snippet before every wrapped command for the duration of the block.

        In the snippet, ``$real`` is the path of the real binary and ``$@`` holds its arguments. For
        the ``xtables-*-multi`` binaries, ``$1`` is the subcommand, such as ``iptables-restore``.
        """
        path = self._directory / "snippet"
        new = self._directory / "snippet.new"
        new.write_text(snippet, "utf-8")
        new.replace(path)
        try:
            yield
        finally:
            path.unlink(missing_ok=True)

    @contextlib.contextmanager
    def missing(self, program: str) -> Iterator[None]:
        """Remove a program for the duration of the block."""
        (self.sbin / program).rename(self._directory / "away")
        try:
            yield
        finally:
            (self._directory / "away").rename(self.sbin / program)

    @contextlib.contextmanager
    def read_only_sysctls(self) -> Iterator[None]:
        """Make /proc/sys read-only for agents that start within the block."""
        path = self._directory / "read-only"
        path.touch()
        try:
            yield
        finally:
            path.unlink()

    def mark(self, name: str) -> Path:
        """Return a path that a snippet can create to remember state between commands."""
        return self._directory / name
