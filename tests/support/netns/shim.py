"""Wrap the real iptables binaries in a script that can record, block or fail their calls.

The agent searches ``/usr/sbin`` before PATH, so putting the wrapper in PATH wouldn't work. Instead,
the agent runs in its own mount namespace (see ``Shim.prefix``), where the wrapper is bind-mounted
over the binaries. The wrapper is controlled through files, so a test can change its behavior at any
time.

A *restore* is one call of ``iptables-restore`` or ``ip6tables-restore``. Patterns are basic regular
expressions, as in grep.
"""

import shutil
from collections.abc import Sequence
from pathlib import Path

from tests.support import programs

PROGRAMS = ("xtables-nft-multi", "xtables-legacy-multi")

#: On every restore, the script saves the input to a file and rereads the control files ``hold``,
#: ``fail`` and ``refuse``, which the ``Shim`` methods of the same names write.
_WRAPPER = """\
#!/bin/sh
cd {directory} || exit 9
if [ -e break ] && case "$1" in "$(cat break)"*) true ;; *) false ;; esac; then
    echo "$1: cannot initialize table: the kernel has none of this family" >&2
    exit 3
fi
case "$1" in *-restore) ;; *) exec ./real-{program} "$@" ;; esac
input=input.$(date +%s.%N).$$
cat > "$input.part"
mv "$input.part" "$input"
while pattern=$(cat hold 2>/dev/null) && grep -q "$pattern" "$input"; do sleep 0.02; done
if [ -e fail ] && grep -q "$(cat fail)" "$input"; then
    echo "$1: injected: Device or resource busy" >&2
    exit 1
fi
line=
for file in refuse "refuse-$1"; do
    [ -e "$file" ] && line=$(grep -n -m 1 -e "$(cat "$file")" "$input" | cut -d: -f1)
done
if [ "$line" ]; then
    echo "$1: line $line failed: injected" >&2
    exit 1
fi
exec ./real-{program} "$@" < "$input"
"""


class Shim:
    """Creates and controls wrappers for the nft and legacy iptables binaries."""

    def __init__(self, directory: Path) -> None:
        """Write the wrappers to ``directory``. Only commands run with ``prefix`` use them."""
        self._directory = directory
        mounts = []
        for program in PROGRAMS:
            real = programs.require(program)
            shutil.copy(real, directory / f"real-{program}")
            wrapper = directory / program
            wrapper.write_text(
                _WRAPPER.format(directory=directory, program=program), encoding="utf-8"
            )
            wrapper.chmod(0o755)
            mounts.append((wrapper, real))
        self._mounts = mounts

    @property
    def prefix(self) -> Sequence[str]:
        """An argv prefix that runs a command with the wrappers in place of the real binaries."""
        return mounted([f"mount --bind {wrapper} {real}" for wrapper, real in self._mounts])

    def inputs(self) -> list[str]:
        """Return the inputs of all restores so far, in order."""
        return [
            path.read_text(encoding="utf-8")
            for path in sorted(self._directory.glob("input.*"))
            if path.suffix != ".part"
        ]

    def hold(self, pattern: str | None) -> None:
        """Block every restore whose input matches ``pattern``. Pass None to release them."""
        self._set("hold", pattern)

    def fail(self, pattern: str | None) -> None:
        """Fail every restore whose input matches ``pattern``. Pass None to stop.

        The error looks transient: "Device or resource busy".
        """
        self._set("fail", pattern)

    def refuse(self, pattern: str | None, program: str = "") -> None:
        """Fail restores at the first line that matches ``pattern``. Pass None to stop.

        This simulates a kernel that rejects a rule because a match extension is missing. Set
        ``program`` to ``iptables`` or ``ip6tables`` to affect only one IP family.
        """
        self._set(f"refuse-{program}-restore" if program else "refuse", pattern)

    def break_family(self, program: str | None) -> None:
        """Fail all ``iptables`` or ``ip6tables`` calls, as if that IP family were unsupported.

        Pass None to stop.
        """
        self._set("break", program)

    def _set(self, name: str, value: str | None) -> None:
        path = self._directory / name
        if value is None:
            path.unlink(missing_ok=True)
        else:
            new = self._directory / f"{name}.new"
            new.write_text(value, encoding="utf-8")
            new.replace(path)


def without_iptables(directory: Path) -> Sequence[str]:
    """Return an argv prefix that runs a command as if iptables weren't installed."""
    return without_programs(directory, PROGRAMS)


def without_programs(directory: Path, names: Sequence[str]) -> Sequence[str]:
    """Return an argv prefix that masks the named ``sbin`` binaries with a non-executable file."""
    nothing = directory / "nothing"
    nothing.touch()
    nothing.chmod(0o644)
    paths = [Path(root, name) for root in ("/usr/sbin", "/sbin") for name in names]
    programs = {path.resolve() for path in paths if path.exists()}
    return mounted([f"mount --bind {nothing} {path}" for path in sorted(programs)])


def mounted(commands: Sequence[str]) -> Sequence[str]:
    """Return an argv prefix that enters a private mount namespace and runs ``commands`` first."""
    script = " && ".join([*commands, 'exec "$@"'])
    return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"]
