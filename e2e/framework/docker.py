"""Find or start a Docker daemon, and build the project's image.

If ``debian:trixie-slim`` is missing, debootstrap builds an image with that name. The project's
Dockerfile then works without an image registry. This base image includes the host's apt settings,
pip settings and CA certificates, so that the build reaches the host's package mirrors.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from agent import __version__
from e2e.framework.shell import CommandError, run, wait_for

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[2]
STATE = Path("/var/cache/onenth-e2e")
RUN = Path("/run/onenth-e2e")
BASE = "debian:trixie-slim"
IMAGE = f"onenth:{__version__}"
#: A copy of IMAGE with a different digest, for upgrade tests.
NEXT = f"onenth:{__version__}-next"
_SOCKET = f"unix://{RUN}/docker.sock"
#: The daemon must not change the host's netfilter tables, addresses and sysctls.
_DAEMON = (
    "dockerd", "--host", _SOCKET, "--data-root", f"{STATE}/docker", "--exec-root", f"{RUN}/exec",
    "--pidfile", f"{RUN}/docker.pid", "--bridge=none", "--iptables=false", "--ip6tables=false",
    "--ip-masq=false", "--ip-forward=false",
)  # fmt: skip
#: Directories that are emptied, as in Debian's slim images.
_SLIM = (
    "usr/share/doc", "usr/share/man", "usr/share/info", "usr/share/locale", "usr/share/lintian",
    "var/cache/apt", "var/lib/apt/lists", "var/log",
)  # fmt: skip
_CAP_SYS_RESOURCE = 24


class NoDockerError(Exception):
    """Docker is unavailable on this machine."""


class DockerError(Exception):
    """Docker is installed but does not work."""


class Docker:
    """A Docker daemon.

    Attributes:
        env: the environment for docker commands.
    """

    def __init__(self) -> None:
        self.env = dict(os.environ)
        self._daemon: subprocess.Popen[bytes] | None = None
        self._lock: IO[str] | None = None

    @property
    def started(self) -> bool:
        """True if this object started the daemon, so that ``stop`` stops it."""
        return self._daemon is not None

    def start(self) -> None:
        """Connect to a running daemon, or start one.

        Raises:
            NoDockerError: Docker is not installed, or this user cannot start a daemon.
            DockerError: the new daemon exited or did not become ready.
        """
        if shutil.which("docker") is None:
            raise NoDockerError("there is no docker command; install docker.io")
        if self._answers():
            return
        self.env["DOCKER_HOST"] = _SOCKET
        self._wait_for_others()
        if self._answers():  # a daemon left over from a killed run
            return
        if os.geteuid() != 0 or shutil.which("dockerd", path=_path()) is None:
            raise NoDockerError("no Docker daemon answers, and starting one takes root and dockerd")
        STATE.mkdir(parents=True, exist_ok=True)
        with (RUN / "dockerd.log").open("wb") as log:
            self._daemon = subprocess.Popen(
                _DAEMON, stdout=log, stderr=log, env={**os.environ, "PATH": _path()},
                start_new_session=True,
            )  # fmt: skip
        end = time.monotonic() + 60
        while not self._answers():
            if self._daemon.poll() is not None or time.monotonic() > end:
                self.stop()
                raise DockerError(f"dockerd does not come up; {RUN}/dockerd.log says why")
            time.sleep(0.2)

    def _wait_for_others(self) -> None:
        """Wait until no other test run uses the private daemon, because that run would stop it.

        This process holds the lock until it calls ``stop`` or exits.
        """
        if os.geteuid() == 0:
            RUN.mkdir(parents=True, exist_ok=True)
            self._lock = (RUN / "lock").open("w")
            fcntl.flock(self._lock, fcntl.LOCK_EX)

    def _answers(self) -> bool:
        return run("docker", "info", env=self.env, check=False, timeout=30).returncode == 0

    def stop(self) -> None:
        """Stop the daemon if this object started it."""
        if self._daemon is not None:
            self._daemon.terminate()
            try:
                self._daemon.wait(30)
            except subprocess.TimeoutExpired:
                self._daemon.kill()
                self._daemon.wait()
            self._daemon = None
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def forget(self) -> None:
        """Leave the daemon running at the end."""
        self._daemon = None

    def __call__(self, *argv: str, **options: Any) -> str:
        """Run a docker command and return its standard output.

        Raises:
            CommandError: the command failed.
        """
        return run("docker", *argv, env=self.env, **options).stdout

    @property
    def command(self) -> tuple[str, ...]:
        """The command prefix that reaches this daemon without environment variables."""
        host = self.env.get("DOCKER_HOST")
        return ("docker", "--host", host) if host else ("docker",)

    def inspect(self, name: str) -> dict[str, Any]:
        """Return the ``docker inspect`` data of a container, an image or a network."""
        details: dict[str, Any] = json.loads(self("inspect", name))[0]
        return details

    def has_image(self, name: str) -> bool:
        """Return True if the image exists."""
        return run("docker", "image", "inspect", name, env=self.env, check=False).returncode == 0

    def has_container(self, name: str) -> bool:
        """Return True if the container exists."""
        argv = ("docker", "container", "inspect", name)
        return run(*argv, env=self.env, check=False).returncode == 0

    def build(self) -> None:
        """Build ``IMAGE`` from the project's Dockerfile, and ``NEXT`` from ``IMAGE``."""
        if not self.has_image(BASE) and shutil.which("debootstrap", path=_path()):
            self._make_base()
        # Build in the host network, because the private daemon has no bridge network.
        common = ("build", "--quiet", "--network", "host")
        # kind cannot load an image with attestations.
        self.env["BUILDX_NO_DEFAULT_ATTESTATIONS"] = "1"
        self(
            *common, "--tag", IMAGE, "--build-arg", f"VERSION={__version__}",
            "--build-arg", f"REVISION={_revision()}", str(ROOT), timeout=900,
        )  # fmt: skip
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "Dockerfile").write_text(f"FROM {IMAGE}\nLABEL onenth.dev/next=true\n")
            self(*common, "--tag", NEXT, folder)

    def _make_base(self) -> None:
        with tempfile.TemporaryDirectory(dir=STATE if STATE.exists() else None) as folder:
            tree = Path(folder, "tree")
            mirror = os.environ.get("ONENTH_DEBIAN_MIRROR", "")
            run(
                "debootstrap", "--variant=minbase", "trixie", str(tree), *filter(None, [mirror]),
                timeout=900, env={**os.environ, "PATH": _path()},
            )  # fmt: skip
            for name in _SLIM:
                shutil.rmtree(tree / name, ignore_errors=True)
                (tree / name).mkdir(parents=True, exist_ok=True)
            _copy_settings(tree)
            archive = Path(folder, "base.tar")
            run("tar", "--numeric-owner", "-C", str(tree), "-cf", str(archive), ".", timeout=300)
            self("import", str(archive), BASE, timeout=300)

    def privileged(self) -> tuple[str, ...]:
        """Return the options that give a container all privileges available on the host.

        ``--privileged`` asks for every capability and fails where this process lacks one, as in
        some virtual machines.
        """
        bounding = int(_status("CapBnd"), 16)
        if bounding >> _CAP_SYS_RESOURCE & 1:
            return ("--privileged",)
        return (
            "--cap-add", "ALL", "--cap-drop", "SYS_RESOURCE",
            "--security-opt", "seccomp=unconfined", "--security-opt", "systempaths=unconfined",
        )  # fmt: skip


@contextlib.contextmanager
def docker_running() -> Iterator[Docker]:
    """Provide a Docker daemon for the duration of the ``with`` block."""
    docker = Docker()
    docker.start()
    try:
        yield docker
    finally:
        docker.stop()


def _path() -> str:
    return os.environ.get("PATH", "") + ":/usr/local/sbin:/usr/sbin:/sbin"


def _status(field: str) -> str:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return line.partition(":")[2].strip()
    raise DockerError(f"/proc/self/status has no {field}")


def _revision() -> str:
    try:
        return run("git", "-C", str(ROOT), "rev-parse", "HEAD").stdout.strip()
    except CommandError:
        return "unknown"


def _copy_settings(tree: Path) -> None:
    """Copy the host's apt settings, pip settings and CA certificates into the base image."""
    with contextlib.suppress(CommandError):
        dump = run("apt-config", "dump", "Acquire").stdout.splitlines()
        # Copy only scalar settings. Sections and lists are specific to the host's sources.
        kept = [line for line in dump if "::" in line and not line.endswith(' "";')]
        wanted = ("Proxy", "Check-", "Retries", "Timeout", "ForceIPv")
        lines = [line for line in kept if any(word in line for word in wanted)]
        (tree / "etc/apt/apt.conf.d/90host").write_text("\n".join(lines) + "\n")
    settings = {}
    with contextlib.suppress(CommandError):
        for line in run("pip", "config", "list").stdout.splitlines():
            name, _, value = line.partition("=")
            if name.startswith("global.") and "file:" not in value:
                settings[name.removeprefix("global.")] = value.strip("'\"")
    certificates = Path("/etc/ssl/certs/ca-certificates.crt")
    if certificates.is_file():
        # Use a separate path, because installing ca-certificates overwrites the default bundle.
        (tree / "etc/ssl").mkdir(exist_ok=True)
        shutil.copy(certificates, tree / "etc/ssl/host-certificates.crt")
        settings["cert"] = "/etc/ssl/host-certificates.crt"
    for name in ("constraint", "find-links", "extra-index-url"):
        settings.pop(name, None)
    lines = [f"{name} = {value}" for name, value in settings.items()]
    (tree / "etc/pip.conf").write_text("[global]\n" + "\n".join(lines) + "\n")
    shutil.copy("/etc/resolv.conf", tree / "etc/resolv.conf")


def container_pid(docker: Docker, name: str) -> int:
    """Return the host PID of a container's main process."""
    pid = int(docker.inspect(name)["State"]["Pid"])
    if pid == 0:
        raise CommandError(f"container {name} does not run")
    return pid


def wait_healthy(docker: Docker, name: str, timeout: float = 60.0) -> None:
    """Wait until a container's HEALTHCHECK passes."""
    wait_for(
        f"{name} healthy",
        lambda: docker.inspect(name)["State"]["Health"]["Status"],
        accept=lambda status: status == "healthy",
        timeout=timeout,
    )
