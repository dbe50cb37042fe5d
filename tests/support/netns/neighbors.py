"""Run Debian's real firewalld, ufw, netfilter-persistent and CNI plugins on a simulated node.

A *neighbor* is a program other than the agent that writes netfilter rules on the same node.
``hack/setup.sh`` unpacks the packages without installing them. They are overlaid on /usr and /etc
in a private mount namespace, where all writes go to a tmpfs, so the host isn't affected::

    with Neighbors(node) as neighbors:
        neighbors.start("firewalld")
        neighbors.configure_as_documented("firewalld", [Networks("ipv4", pods, nodes, balancer)])

A command that fails raises ``NamespaceError``.
"""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple, Self

from agent.diagnostics.testbed.namespaces import Child, Namespace
from tests.support import programs
from tests.support.deploy.doc_commands import FIREWALLS_PAGE, read_examples
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE, until

Firewall = Literal["firewalld", "ufw"]
FIREWALLS: tuple[Firewall, ...] = ("firewalld", "ufw")

_PACKAGES = ROOT / ".tools/neighbors"
#: Sets up the mount namespace, and keeps it alive until stdin is closed. It runs in ``_PACKAGES``,
#: and its argument is the iptables backend.
_MOUNT_SCRIPT = """
for directory in /run /var/lib /var/log; do
  mount -t tmpfs none $directory
done
for name in usr etc; do
  mkdir /run/$name /run/$name.work
  mount -t overlay -o lowerdir=$name:/$name,upperdir=/run/$name,workdir=/run/$name.work none /$name
done

# Start from the default configuration, even if the host has one of these firewalls.
for name in firewalld iptables ufw; do
  mount --mkdir -t tmpfs none /etc/$name
done
cp -r etc/firewalld etc/ufw /etc
cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw

# Kernel modules aren't namespaced, so don't let a firewall load or unload any.
ln -sf /bin/true /usr/sbin/modprobe
ln -sf /bin/true /usr/sbin/rmmod

# Use the same iptables backend and lock as the agent.
for program in {iptables,ip6tables}{,-save,-restore}; do
  ln -sf xtables-$1-multi /usr/sbin/$program
done
ln -s "$XTABLES_LOCKFILE" /run/xtables.lock

echo ready
exec cat
"""
#: firewall-cmd talks to firewalld over the system bus, so each node gets a bus of its own.
_BUS_CONFIG = """
<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <auth>EXTERNAL</auth>
  <policy context="default">
    <allow own="*"/>
    <allow send_destination="*"/>
    <allow receive_sender="*"/>
  </policy>
</busconfig>
"""


class Networks(NamedTuple):
    """One IP family's values for the variables in the guide to host firewalls."""

    family: Literal["ipv4", "ipv6"]
    pod_cidr: str
    node_cidr: str
    lb_cidr: str


class Neighbors(contextlib.ExitStack):
    """A context manager that makes the programs available on a node, or skips the test.

    Any firewall that ``start`` started is stopped on exit. ufw leaves empty chains behind.

    Args:
        node: The node's network namespace.
        backend: The agent's backend. The programs use iptables-nft unless this is ``legacy``.
    """

    def __init__(self, node: Namespace, backend: str = "nft") -> None:
        super().__init__()
        self._node = node
        self._backend = "legacy" if backend == "legacy" else "nft"
        self._shell: list[str]

    def __enter__(self) -> Self:
        programs.require("firewalld", _PACKAGES / "usr/sbin")
        unshare = ["unshare", "--mount", "--propagation=private"]
        with contextlib.ExitStack() as stack:
            argv = [*unshare, "bash", "-euc", _MOUNT_SCRIPT, "mount-script", self._backend]
            holder = stack.enter_context(self._spawn(argv))
            holder.read_line(DEADLINE)
            self.enter_context(stack.pop_all())

        nsenter = ["nsenter", "--mount", f"--target={holder.process.pid}"]
        self._shell = [*nsenter, "env", "-i", "PATH=/usr/sbin:/usr/bin", "sh", "-euc"]
        return self

    def run(self, script: str, stdin: str = "") -> str:
        """Run shell commands such as ``ufw reload`` on the node, and return their stdout."""
        return self._node.run([*self._shell, script], stdin=stdin).stdout

    def start(self, firewall: Firewall) -> None:
        """Start a firewall with Debian's default settings, and wait until it is filtering."""
        if firewall == "ufw":
            self.run("ufw --force enable")
            self.callback(self.run, "ufw disable")
        else:
            self._start_firewalld()

    def configure_as_documented(self, firewall: Firewall, families: Sequence[Networks]) -> None:
        """Run the docs' commands for a running firewall, once per IP family."""
        for networks in families:
            variables = [f"{name.upper()}={value}" for name, value in networks._asdict().items()]
            self.run("\n".join([*variables, documented_script(firewall)]))

    @contextlib.contextmanager
    def attached(self, pod: Namespace, plugins: Sequence[dict[str, Any]]) -> Iterator[list[str]]:
        """Connect a pod to the node for the duration of the block, and yield the pod's IPs.

        ``plugins`` is a chain of CNI plugin configurations. Like a container runtime, this calls
        ADD on each in order, and later DEL in reverse order.
        """
        result = None
        for plugin in plugins:
            result = json.loads(self._call_cni("ADD", pod, plugin | {"prevResult": result}))
        assert result is not None
        try:
            yield [ip["address"].partition("/")[0] for ip in result["ips"]]
        finally:
            for plugin in reversed(plugins):
                self._call_cni("DEL", pod, plugin | {"prevResult": result})

    def _call_cni(self, command: str, pod: Namespace, plugin: dict[str, Any]) -> str:
        # The private /run hides the pod's namespace file, so reach it through this process's root.
        return self.run(
            f"CNI_COMMAND={command} CNI_CONTAINERID={pod.name} CNI_IFNAME=eth0"
            f" CNI_NETNS=/proc/{os.getpid()}/root{pod.path} CNI_PATH=/usr/lib/cni"
            f" /usr/lib/cni/{plugin['type']}",
            stdin=json.dumps({"cniVersion": "1.0.0", "name": "pods", **plugin}),
        )

    def _start_firewalld(self) -> None:
        self.run("mkdir /run/dbus; cat >/run/dbus/config", stdin=_BUS_CONFIG)
        bus = self._start_daemon("dbus-daemon --config-file=/run/dbus/config --print-address")
        bus.read_line(DEADLINE)
        daemon = self._start_daemon("firewalld --nofork --nopid --log-target=console >&2")

        def is_running() -> bool:
            assert daemon.process.poll() is None, "firewalld exited; see the captured stderr"
            return self.run("firewall-cmd --state || true") == "running\n"

        until(is_running, what=lambda: "firewalld didn't start; see the captured stderr")

    def _start_daemon(self, command: str) -> Child:
        return self.enter_context(self._spawn([*self._shell, f"exec {command}"]))

    def _spawn(self, argv: Sequence[str]) -> Child:
        pipe = subprocess.PIPE
        return Child(self._node.popen(argv, cwd=_PACKAGES, stdin=pipe, stdout=pipe))


def documented_script(heading: str) -> str:
    """Return the commands in a section of the page on host firewalls, one per line."""
    return "\n".join(example.command for example in read_examples(FIREWALLS_PAGE, heading))
