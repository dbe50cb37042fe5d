"""Tests which files the agent opens and which subprocesses it starts.

A Python audit hook (PEP 578) in the agent records both; see
``tests.extended.kernel.daemon.audited``. During the tests, the agent receives objects with shell
and iptables injection attempts in string fields.
"""

import json
import mimetypes
import re
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.netns.running import BACKENDS, Host, RunningAgent
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.paths import ROOT
from tests.support.wait import until

INJECTION = "$(touch /tmp/owned);`id`|sh -c 'x' -j ACCEPT\n-A INPUT -j ACCEPT"
#: The arguments that a subprocess may be given. The first few are for a Python helper, which lists
#: iptables-legacy chains with python-iptables.
ALLOWED_ARGUMENTS = re.compile(
    rf"{ROOT}/agent/proxy/iptables/kernel/legacy_chains_program\.py|-I|IPv[46]|"
    r"ip6?tables(-save|-restore)?|--version|--noflush|--counters|--file|-|-w|5|-[tSLnc]"
    r"|filter|nat|mangle|raw|INPUT|FORWARD|OUTPUT|PREROUTING|POSTROUTING"
    r"|KUBE-(PROXY-CANARY|FIREWALL|MARK-MASQ|POSTROUTING)"
)
ALLOWED_BINARIES = re.compile(rf"/usr/sbin/(xtables-(nft|legacy)-multi|nft)|{sys.executable}")
ALLOWED_ENV_VARS = {"PATH", "LC_ALL", "LANG", "XTABLES_LOCKFILE", "XTABLES_LIBDIR"}
#: The files in /proc and /sys that the agent may read.
KERNEL_FILES = re.compile(
    r"/proc/(stat|self/(stat|limits|fd|status)|thread-self/status)"
    r"|/proc/(thread-self/)?net/ip6?_tables_names"
    r"|/proc/thread-self/net/(netlink|tcp6?)"  # to see whether kube-proxy is running
    r"|/proc/thread-self/net/snmp6?"  # to see whether a set of sticky clients can have filled up
    r"|/proc/net/psched"  # pyroute2 reads it when it is imported
    r"|/proc/sys/net/(netfilter/nf_conntrack_\w+|ipv4/(conf/\w+/route_localnet|ip_local_\w+))"
    r"|/proc/sys/net/bridge/bridge-nf-call-ip6?tables"
    r"|/proc/sys/net/ipv[46]/neigh/default/gc_thresh3"
    r"|/sys/module/xt_recent/parameters/ip_list_tot"
)
WRITABLE_FILES = re.compile(
    r"/proc/sys/net/(netfilter/nf_conntrack_tcp_timeout_\w+|ipv4/conf/all/\w+)"
)
Event = list[Any]


class AuditedAgent:
    """An agent with the audit hook installed, and a fake secret in its environment."""

    def __init__(self, host: Host, *flags: str, **options: Any) -> None:
        self._file = host.directory / "audit"
        given = {"AUDITED": str(self._file), "DATABASE_PASSWORD": "hunter2"}
        self.agent: RunningAgent = host.agent(
            *flags, module="tests.extended.kernel.daemon.audited", environment=given, **options
        )
        self._from = 0

    def mark(self) -> None:
        """Exclude everything recorded so far from later calls to ``events`` and ``opened``."""
        self._from = len(self._lines())

    def _lines(self) -> list[str]:
        return self._file.read_text("utf-8").splitlines()

    def events(self, *names: str) -> list[Event]:
        """Return the audit events with any of the given names, each as ``[name, *arguments]``."""
        recorded = [json.loads(line) for line in self._lines()[self._from :]]
        return [event for event in recorded if event[0] in names]

    def opened(self) -> dict[str, set[str]]:
        """Map each opened path to the modes it was opened in, ignoring opens by file descriptor."""
        modes: dict[str, set[str]] = {}
        for _, path, mode, *_ in self.events("open"):
            if not path.isdecimal():
                modes.setdefault(path, set()).add(mode)
        return modes


def hostile_objects(number: int) -> Sequence[dict[str, Any]]:
    """Return a Service and its EndpointSlice with injection attempts in their string fields.

    The names, cluster IP, endpoint IP and one port are valid, so the Service still gets rules.
    """
    name = f"web-{number}"
    obj = service(
        name, f"10.96.0.{number}", ports=[port(80, name=INJECTION), port(81, name="good")],
        labels={"x": INJECTION}, externalIPs=[INJECTION], loadBalancerSourceRanges=[INJECTION],
        sessionAffinity=INJECTION, type="LoadBalancer", ingress=[INJECTION],
    )  # fmt: skip
    obj["metadata"]["annotations"] = {INJECTION: INJECTION}
    ports = [{"name": INJECTION, "port": 8080}, {"name": "good", "port": 8081}]
    return obj, endpoint_slice(name, endpoint(f"10.0.0.{number}", INJECTION), ports=ports)


def is_runtime_file(path: str) -> bool:
    """Return whether a file belongs to Python, to a library or to the agent's code."""
    # aiohttp reads the system's media types when it is imported.
    if path.startswith(sysconfig.get_path("purelib")) or path in mimetypes.knownfiles:
        return True
    roots = (sys.prefix, sys.base_prefix, str(ROOT), "/etc/localtime")
    return path.startswith(roots) and not path.endswith((".json", ".yaml"))


@pytest.mark.parametrize("backend", BACKENDS)
def test_agent_opens_only_expected_files_and_executes_no_input(host: Host, backend: str) -> None:
    """After startup, the agent reads only /proc and /sys, writes no files and evaluates no code.

    During startup, it may also load its code, read its kubeconfig and set sysctls.
    """
    audited = AuditedAgent(host, backend=backend)
    agent = audited.agent.start()
    kubeconfig = str(host.directory / "agent-0" / "kubeconfig")
    directory = str(host.directory / "agent-0")  # the working directory, which is on sys.path

    assert {
        path
        for path in audited.opened()
        if not KERNEL_FILES.fullmatch(path) and not is_runtime_file(path)
    } <= {kubeconfig, directory}
    assert kubeconfig in audited.opened()
    for path, modes in audited.opened().items():
        assert WRITABLE_FILES.fullmatch(path) or not modes & {"w", "a", "x", "w+"}, (path, modes)

    for number in range(1, 4):
        host.api.put(*hostile_objects(number))
        agent.wait_rules(f"10.96.0.{number}/32")
        if number == 1:
            agent.metrics()
            agent.get("/statusz", 10249)
            audited.mark()  # all lazy imports have happened by now
    host.api.cut()
    agent.metrics()
    agent.get("/statusz", 10249)
    agent.wait_rules("10.0.0.3:8081")

    assert audited.events("exec", "compile", "os.system", "os.exec", "os.posix_spawn") == []
    assert {path for path in audited.opened() if not KERNEL_FILES.fullmatch(path)} == set()
    assert {mode for modes in audited.opened().values() for mode in modes} <= {"r", "rb", "None"}
    assert not Path("/tmp/owned").exists()  # noqa: S108
    assert len(audited.events("subprocess.Popen")) >= 2


@pytest.mark.parametrize("backend", BACKENDS)
def test_subprocesses_get_only_allowed_arguments_and_environment_variables(
    host: Host, backend: str
) -> None:
    """Strings from API objects never reach a command line, and secrets aren't inherited."""
    host.namespace.run(["iptables-legacy", "-t", "nat", "-N", "DOCKER"])
    audited = AuditedAgent(host, "--iptables-sync-period", "500ms", backend=backend)
    agent = audited.agent.start()
    host.api.put(*hostile_objects(1))
    agent.wait_rules("10.96.0.1/32")
    if backend != "legacy":  # python-iptables looks for another proxy in the legacy table
        until(
            lambda: any(event[1] == sys.executable for event in audited.events("subprocess.Popen"))
        )

    started = audited.events("subprocess.Popen")
    assert len(started) > 5
    for _, program, argv, directory, variables in started:
        assert ALLOWED_BINARIES.fullmatch(program)
        assert argv[0] == program
        assert [word for word in argv[1:] if not ALLOWED_ARGUMENTS.fullmatch(word)] == []
        assert directory == "/"
        assert {"PATH", "LC_ALL"} <= variables.keys() <= ALLOWED_ENV_VARS
        assert variables["PATH"] == "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    other_ways = ("os.system", "os.exec", "os.fork", "os.spawn", "os.posix_spawn", "pty.spawn")
    assert audited.events(*other_ways) == []
