"""Run the agent as a child process in a network namespace, and observe it as a black box.

``RunningAgent`` starts ``onenth run`` against a fake API server or manifests, and gives access to
its log, metrics, health endpoints and exit status. The kernel's rules are read with the real
iptables and nft binaries, and parsed here so that the checks don't rely on the agent's parsers.
"""

import contextlib
import dataclasses
import json
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from prometheus_client.parser import text_string_to_metric_families

from agent.diagnostics.testbed.namespaces import Namespace, NamespaceError
from agent.linux.subprocess_runner import SubprocessRunner, ToolResult
from agent.linux.sysctl import ROUTE_LOCALNET
from agent.proxy.iptables.kernel import backend_choice
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool
from tests.support import programs
from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig
from tests.support.netns.forked import CAN_FORK, ForkedProcess
from tests.support.objects import NODE, node
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE, until

BACKENDS = ("nft", "legacy")
#: A ``backend`` value that selects the agent's nftables mode rather than an iptables backend.
NFTABLES = "nftables"
#: A ``backend`` value that selects a real kube-proxy in nftables mode rather than the agent.
KUBE_PROXY = "kube-proxy"
_ENDPOINT_INDEX = re.compile(r" \. \d+ (counter packets \d+ bytes \d+ )?: ")
#: The write stamp in iptables-save output. Every write to the nat table changes it.
WRITE_STAMP = re.compile(r'-A KUBE-PROXY-CANARY -m comment --comment "onenth write \w+"')
#: The node IPs of the single-namespace node that ``Host`` sets up.
HOST_IPS = ("192.0.2.10", "2001:db8::10")
#: The environment variable that makes the agent serve external IPs, which it ignores by default.
ALL_EXTERNAL_IPS = {"ONENTH_ALLOWED_EXTERNAL_IPS": "all"}
#: The flag that makes iptables mode serve node ports on 127.0.0.1, and turn on route_localnet.
LOCALHOST_NODE_PORTS = "--iptables-localhost-nodeports=true"
#: Rules as ``{table: {chain: [rule, ...]}}``, without their ``-A CHAIN`` prefix.
Tables = dict[str, dict[str, list[str]]]

Sample = tuple[str, frozenset[tuple[str, str]]]


@dataclasses.dataclass(frozen=True)
class Reply:
    """An HTTP response. A ``status`` of 0 means that the request failed without a response."""

    status: int
    body: str = ""
    headers: dict[str, str] = dataclasses.field(default_factory=dict)


def installed_tool(backend: Backend) -> Tool:
    """Find a backend's iptables binary, using the agent's own lookup."""
    programs.require(backend.program)
    tool = backend_choice.installed(SubprocessRunner())[backend]
    assert tool is not None, f"{backend.program} is older than 1.8.0, or does not run"
    return tool


def environment() -> dict[str, str]:
    """Return this process's environment minus ``ONENTH_*``, with the checkout as PYTHONPATH."""
    variables = {
        name: value for name, value in os.environ.items() if not name.startswith("ONENTH_")
    }
    return variables | {"PYTHONPATH": str(ROOT)}


def serve_api(namespace: Namespace, **options: Any) -> FakeAPIServer:
    """Create a fake API server on a namespace's loopback address. Use it as a context manager."""
    return namespace.call(FakeAPIServer, **options)


def fetch(namespace: Namespace, url: str, timeout: float = DEADLINE) -> Reply:
    """Send a GET request from inside a namespace, without raising on HTTP or socket errors."""

    def get() -> Reply:
        try:
            with urllib.request.urlopen(url, timeout=timeout) as resp:  # noqa: S310 (http only)
                return Reply(resp.status, resp.read().decode(), dict(resp.headers))
        except urllib.error.HTTPError as error:
            with error:
                return Reply(error.code, error.read().decode(), dict(error.headers))
        except OSError:
            return Reply(0)

    return namespace.call(get)


class RunningAgent:
    """Controls and inspects an ``onenth run`` process.

    Attributes:
        process: The child process, or None before the first launch.
        namespace: The network namespace that the agent runs in.
    """

    def __init__(
        self,
        namespace: Namespace,
        directory: Path,
        source: FakeAPIServer | Path | None,
        *flags: str,
        backend: str = "nft",
        prefix: Sequence[str] = (),
        environment: dict[str, str] | None = None,
        node: str = NODE,
        module: str = "agent",
        new_interpreter: bool = False,
        allow_external_ips: bool = True,
    ) -> None:
        """Prepare the command line. Call ``start`` or ``launch`` to run the agent.

        Args:
            namespace: The network namespace to run in.
            directory: The working directory, which also holds the logs and the kubeconfig.
            source: An API server, a path to manifests, or None if ``flags`` selects the source.
            flags: Extra arguments for ``onenth run``, added after the test defaults.
            backend: An iptables backend, ``NFTABLES``, or "" to leave the choice to the agent.
            prefix: A wrapper command, such as ``unshare``, to prepend to the command line.
            environment: Additional environment variables.
            node: The value of ``--node-name``, or "" to omit the flag.
            module: The module to run with ``python -m``.
            new_interpreter: Start a new interpreter instead of forking one that has already
                imported the agent. Implied by ``prefix``, a non-default ``module`` or Python 3.15.
            allow_external_ips: Allow all external IPs, so that a test which has some exercises
                their rules. Pass False to test the agent's default, or a configuration file's.
        """
        self._is_forked = CAN_FORK and not (new_interpreter or prefix or module != "agent")
        self._module = module
        self.namespace = namespace
        self.backend = backend
        self._directory = directory
        self._prefix = list(prefix)
        self._environment = (ALL_EXTERNAL_IPS if allow_external_ips else {}) | (environment or {})
        self._flags = [*flags]
        if backend == NFTABLES:
            self._flags = ["--proxy-mode", NFTABLES, *self._flags]
        elif backend:
            self._flags = ["--iptables-backend", backend, *self._flags]
        if node:
            self._flags = ["--node-name", node, *self._flags]
        if isinstance(source, FakeAPIServer):
            kubeconfig = write_kubeconfig(directory / "kubeconfig", source)
            self._flags = ["--kubeconfig", str(kubeconfig), *self._flags]
        elif source is not None:
            self._flags = ["--manifests", str(source), *self._flags]
        self._out = directory / "agent.log"
        self._err = directory / "agent.err"
        self.process: subprocess.Popen[str] | ForkedProcess | None = None

    # Lifecycle ---------------------------------------------------------------------------

    def launch(self, *, mode: str = "w") -> RunningAgent:
        """Start or restart the agent. The log is truncated unless ``mode`` is "a"."""
        assert self.process is None or self.process.poll() is not None
        arguments = ["run", "--log-format", "json", "--iptables-min-sync-period", "0s"]
        arguments += ["--conntrack-max-per-core", "0", *self._flags]
        variables = environment() | self._environment
        with self._out.open(mode) as out, self._err.open(mode) as err:
            if self._is_forked:
                self.process = ForkedProcess(
                    self.namespace,
                    arguments,
                    streams=(Path(os.devnull), self._out, self._err),
                    directory=self._directory,
                    environment=variables,
                )
            else:
                self.process = self.namespace.popen(
                    [*self._prefix, sys.executable, "-m", self._module, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=err,
                    cwd=self._directory,
                    env=variables,
                )
        return self

    def start(self, seconds: float = DEADLINE) -> RunningAgent:
        """Launch the agent and wait until it is ready."""
        self.launch()
        self.wait_ready(seconds)
        return self

    def wait_ready(self, seconds: float = DEADLINE) -> None:
        """Wait until ``/readyz`` returns 200 and the agent has finished setting up failover.

        Failover routes traffic around dead endpoints. Its rules are written after the Service
        rules, and ``/readyz`` doesn't wait for them.
        """

        def ready() -> bool:
            assert self.running, f"the agent exited with {self.wait(1)}: {self.recent_log()}"
            return self.get("/readyz").status == 200 and not self._is_failover_pending()

        until(ready, seconds, self.recent_log)

    def _is_failover_pending(self) -> bool:
        reply = self.get("/statusz", 10249)
        families = json.loads(reply.body)["families"] if reply.status == 200 else []
        return any(family["failoverPending"] and family["lastSync"] for family in families)

    @property
    def running(self) -> bool:
        """True if the agent was started and has not exited."""
        return self.process is not None and self.process.poll() is None

    def send(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def wait(self, seconds: float = DEADLINE) -> int:
        """Wait for the agent to exit, and return its exit status."""
        assert self.process is not None
        return self.process.wait(seconds)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal the agent, wait for it to exit, and return its exit status."""
        self.send(number)
        return self.wait()

    def close(self) -> None:
        """Kill the agent if it is still running, and reap the process."""
        if self.process is None:
            return
        if "COVERAGE_PROCESS_CONFIG" in os.environ:
            # A killed process can't save its coverage data, so let it exit on its own first.
            self.process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(10)
        self.process.kill()
        self.process.wait()

    # Logs and metrics --------------------------------------------------------------------

    def logs(self) -> list[dict[str, Any]]:
        """Return the JSON log records so far, ignoring a partially written last line."""
        text = self._out.read_text(encoding="utf-8")
        return [json.loads(line) for line in text.split("\n")[:-1]]

    def logged(self, event: str, **fields: Any) -> list[dict[str, Any]]:
        """Return the log lines with this event and these fields."""
        wanted = {"event": event, **fields}
        return [line for line in self.logs() if wanted.items() <= line.items()]

    def wait_logged(self, event: str, **fields: Any) -> dict[str, Any]:
        """Wait for a log line with this event and these fields, and return the first match."""
        lines = until(lambda: self.logged(event, **fields), what=self.recent_log)
        return dict(lines[0])

    def stderr(self) -> str:
        return self._err.read_text(encoding="utf-8")

    def recent_log(self) -> str:
        """Return the last 15 log lines and all of stderr, for use in failure messages."""
        return "\n".join([*self._out.read_text(encoding="utf-8").splitlines()[-15:], self.stderr()])

    def get(self, path: str, port: int = 10256, address: str = "127.0.0.1") -> Reply:
        """Send a GET request to the agent, by default to its health check port."""
        return fetch(self.namespace, f"http://{address}:{port}{path}")

    def metrics(self) -> dict[Sample, float]:
        """Scrape ``/metrics``, and map each sample's name and labels to its value."""
        reply = self.get("/metrics", 10249)
        assert reply.status == 200, reply
        return {
            (sample.name, frozenset(sample.labels.items())): sample.value
            for family in text_string_to_metric_families(reply.body)
            for sample in family.samples
        }

    def metric(self, name: str, **labels: str) -> float | None:
        """Return the value of the sample with exactly these labels, or None if there is none."""
        return self.metrics().get((name, frozenset(labels.items())))

    # Kernel rules ------------------------------------------------------------------------

    def tables(self, family: str = "IPv4") -> Tables:
        """Read the kernel's rules for the iptables backend or proxy mode that the agent uses."""
        return tables(self.namespace, self.backend, family)

    def rules(self, chain: str = "KUBE-SERVICES", table: str = "nat", family: str = "IPv4") -> str:
        """Return a chain's rules, one per line, or an empty string if the chain is missing."""
        return "\n".join(self.tables(family).get(table, {}).get(chain, ()))

    def wait_rules(
        self,
        text: str,
        *,
        gone: bool = False,
        chain: str = "",
        table: str = "nat",
        family: str = "IPv4",
    ) -> None:
        """Wait until a rule contains ``text`` or, with ``gone``, until no rule does.

        Searches every chain of ``table`` unless ``chain`` is given.
        """

        def is_done() -> bool:
            chains = self.tables(family).get(table, {})
            rules = chains.get(chain, []) if chain else [r for c in chains.values() for r in c]
            return any(text in rule for rule in rules) is not gone

        until(is_done, what=lambda: f"{text!r} gone={gone}; {self.recent_log()}")


class Host:
    """A minimal node without pods: one namespace, with a fake API server on its loopback address.

    Leaving the context kills the agents and stops the API server.

    Attributes:
        namespace: The node's network namespace.
        api: The API server, which starts out with the Node object.
        directory: The parent of each agent's working directory.
    """

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        for ip in HOST_IPS:
            namespace.run(["ip", "address", "add", ip, "dev", "lo"])
        namespace.write_sysctl(ROUTE_LOCALNET, 0)  # a new namespace inherits the machine's value
        self.namespace = namespace
        self.directory = directory
        self.api = serve_api(namespace)
        self._agents: list[RunningAgent] = []

    def __enter__(self) -> Self:
        self.api.__enter__()
        self.api.put(node(*HOST_IPS))
        return self

    def __exit__(self, *_: object) -> None:
        for agent in self._agents:
            agent.close()
        self.api.stop()

    def agent(self, *flags: str, **options: Any) -> RunningAgent:
        """Create an agent without starting it. It uses ``api`` unless ``source`` is given.

        The arguments are passed to ``RunningAgent``.
        """
        directory = self.directory / f"agent-{len(self._agents)}"
        directory.mkdir()
        source = options.pop("source", self.api)
        agent = RunningAgent(self.namespace, directory, source, *flags, **options)
        self._agents.append(agent)
        return agent


def iptables(namespace: Namespace, backend: str, *argv: str, family: str = "IPv4") -> str:
    """Run a backend's iptables with arguments such as ``-t nat -F``, and return its stdout.

    If the first argument is ``save``, run ``iptables-save`` instead.
    """
    program = "iptables" if family == "IPv4" else "ip6tables"
    wait = () if argv[0].startswith("save") else ("-w",)
    name = f"{program}-save" if argv[0] == "save" else program
    rest = argv[1:] if argv[0] == "save" else argv
    command = [f"xtables-{backend}-multi", name, *wait, *rest]
    try:
        return namespace.run(command).stdout
    except NamespaceError as error:
        # iptables looks up the names of IP sets after it has read the rules, and in between, the
        # agent can delete a rule and its set.
        if "Set with index" not in str(error):
            raise
        return iptables(namespace, backend, *argv, family=family)


def tables(namespace: Namespace, backend: str, family: str = "IPv4") -> Tables:
    """Read all of a backend's tables, except for the write stamp, which every write changes.

    For ``NFTABLES`` and ``KUBE_PROXY``, only the table ``onenth`` or ``kube-proxy`` is read. Its
    sets and maps are listed alongside the chains, with their elements in place of rules.
    """
    by_table: Tables = {}
    if backend in {NFTABLES, KUBE_PROXY}:
        table = "onenth" if backend == NFTABLES else KUBE_PROXY
        objects = nftables_objects(namespace, table, family)
        return {table: objects} if objects else {}
    chains: dict[str, list[str]] = {}
    for line in iptables(namespace, backend, "save", family=family).splitlines():
        if line.startswith("*"):
            chains = by_table.setdefault(line[1:], {})
        elif line.startswith(":"):
            chains[line[1:].split()[0]] = []
        elif line.startswith("-A ") and not WRITE_STAMP.fullmatch(line):
            _, chain, rule = (*line.split(" ", 2), "")[:3]
            chains[chain].append(rule)
    return by_table


def nftables_objects(namespace: Namespace, table: str, family: str) -> dict[str, list[str]]:
    """Map each chain of an nftables table to its rules, and each set or map to its elements.

    Elements are sorted. Returns an empty dict if the table doesn't exist.
    """
    ip = "ip" if family == "IPv4" else "ip6"
    listing = namespace.run(["nft", "list", "table", ip, table], check=False)
    if "No such file or directory" in listing.stderr:
        return {}
    assert listing.returncode == 0, listing.stderr
    by_name: dict[str, list[str]] = {}
    lines: list[str] = []
    block = ""
    for line in listing.stdout.splitlines():
        indent, text = len(line) - len(line.lstrip("\t")), line.strip().removesuffix(" {")
        if indent == 1 and text != "}":
            block, _, name = text.partition(" ")
            lines = by_name.setdefault(name, []) if block != "counter" else []
        elif block == "chain" and indent == 2:
            lines.append(text)
        elif indent > 2 or text.startswith("elements"):
            text = text.removeprefix("elements = { ").removesuffix(" }").removesuffix(",")
            lines[:] = sorted([*lines, *text.split(", ")])
    return by_name


def without_history(tables: Tables) -> Tables:
    """Strip what depends on past traffic and updates, so that two nodes' rules are comparable.

    That is the order of the jumps in the filter table. In onenth's nftables table, it is session
    affinity entries, counter values, and the numeric index under which each endpoint is stored.
    Modifies ``tables`` in place and returns it.
    """
    for name in ("INPUT", "FORWARD", "OUTPUT"):
        tables.get("filter", {}).get(name, []).sort()
    for name, items in tables.get("onenth", {}).items():
        items[:] = [item for item in items if " expires " not in item]
        if name.endswith("endpoints"):
            items[:] = sorted(_ENDPOINT_INDEX.sub(" : ", item) for item in items)
        items[:] = [re.sub(r" packets \d+ bytes \d+", "", item) for item in items]
    return tables


def flows(namespace: Namespace, *selection: str, family: str = "ipv4") -> list[str]:
    """Return a namespace's ``conntrack -L`` lines, filtered by the flags in ``selection``."""
    return namespace.run(["conntrack", "-L", "-f", family, *selection]).stdout.splitlines()


def add_flows(
    namespace: Namespace, destination: tuple[str, int], endpoint: tuple[str, int], count: int
) -> None:
    """Create ``count`` assured IPv4 UDP conntrack entries that are DNATed to ``endpoint``."""
    (service, port), (pod, target) = destination, endpoint
    lines = [
        f"-A -t 3000 -u SEEN_REPLY,ASSURED -p udp -s {client} -d {service} --sport {source}"
        f" --dport {port} --reply-src {pod} --reply-dst {client} --reply-port-src {target}"
        f" --reply-port-dst {source}\n"
        for client, source in ((f"172.16.0.{i // 10_000}", 1024 + i % 10_000) for i in range(count))
    ]
    namespace.run(["conntrack", "-R", "/dev/stdin"], stdin="".join(lines))


class NamespaceRunner:
    """A replacement for the agent's ``SubprocessRunner`` that runs commands in a namespace."""

    def __init__(self, namespace: Namespace, *prefix: str) -> None:
        """Create a runner that prepends the ``prefix`` arguments to every command."""
        self._namespace = namespace
        self._prefix = prefix
        self._runner = SubprocessRunner()

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        return self._namespace.call(
            self._runner.run, [*self._prefix, *argv], stdin=stdin, timeout=timeout
        )


def legacy_tables(namespace: Namespace, family: str = "ip") -> list[str]:
    """Return the names of a namespace's iptables-legacy tables. ``family`` is "ip" or "ip6"."""
    return namespace.run(["cat", f"/proc/net/{family}_tables_names"]).stdout.split()
