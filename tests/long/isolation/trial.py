"""Run a tenant's Services through creation, a restart and deletion, next to an ordinary Service.

In each of these *phases*, the ordinary Service is changed a few times in a row, and until onenth
has written the tenant's rules. Its *delay* is the longest time from such a change until a real
connection follows it. It is IPv4, unless the tenant has only IPv6.
"""

import contextlib
import dataclasses
import itertools
import json
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from tests.long.isolation.generator import NAMESPACE
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import HOST_IPS, NFTABLES, Host, RunningAgent
from tests.support.objects import Object, endpoint_slice, port, service

_NETWORK = """
link set lo up
link add eth0 up type veth peer name peer
link set peer up
route add 0.0.0.0/0 dev eth0
route add ::/0 dev eth0
"""
_ORDINARY_IPS = ("10.96.0.10", "fd00:96::10")
#: The first change waits for the tenant's rules, and later ones for whatever follows them.
_CHANGES_PER_PHASE = 3
_PAUSE_SECONDS = 0.5
#: Log events which show that the agent couldn't simply write the rules. So does any error.
_BAD_WARNINGS = ("quarantined", "too large", "cannot read", "cannot delete", "fail")


class StalledError(Exception):
    """A change to the ordinary Service wasn't applied within the time limit."""


@dataclasses.dataclass(frozen=True)
class Phase:
    """The ordinary Service's delay, and the CPU time of the proxy and its children, in seconds."""

    delay: float
    cpu: float


class Trial:
    """Drives one proxy, onenth or kube-proxy, on a node with a fake API server."""

    def __init__(self, host: Host, proxy: RunningAgent, tenant: Sequence[Object]) -> None:
        self.proxy = proxy
        self._host = host
        self._tenant = tenant
        self._is_ipv6 = all(
            obj["spec"]["ipFamilies"] == ["IPv6"] for obj in tenant if obj["kind"] == "Service"
        )
        self._ports = itertools.count(1000)
        self._earlier_problems: list[str] = []

    def start(self, patience: float) -> Phase:
        """Start the proxy, before the tenant has any objects.

        Like the other phases, this raises StalledError if a delay exceeds ``patience`` seconds.
        """
        return self._measure(self.proxy.launch, patience)

    def create(self, patience: float) -> Phase:
        """Create all of the tenant's objects at once."""
        return self._measure(lambda: self._host.api.put(*self._tenant), patience)

    def restart(self, patience: float) -> Phase:
        """Kill the proxy and start it again, with the rules still in place."""
        self._kill()
        return self._measure(self.proxy.launch, patience)

    def reboot(self, patience: float) -> Phase:
        """Kill the proxy, delete all rules, and start it again."""
        self._kill()
        namespace = self._host.namespace
        namespace.run(["nft", "flush", "ruleset"])
        if self.proxy.backend == "legacy":
            for program in ("iptables-restore", "ip6tables-restore"):
                empty = "*nat\nCOMMIT\n*filter\nCOMMIT\n*mangle\nCOMMIT\n"
                namespace.run(["xtables-legacy-multi", program, "-w"], stdin=empty)
        return self._measure(self.proxy.launch, patience)

    def delete(self, patience: float) -> Phase:
        """Delete all of the tenant's objects at once."""

        def delete_all() -> None:
            for obj in self._tenant:
                self._host.api.delete(obj["kind"], obj["metadata"]["name"], NAMESPACE)

        return self._measure(delete_all, patience)

    def problems(self) -> list[str]:
        """Return the errors and worrying warnings that onenth has logged in all phases."""
        if isinstance(self.proxy, KubeProxy):
            return []
        return self._earlier_problems + [
            str(line)[:600]
            for line in self.proxy.logs()
            if line["level"] == "error"
            or (line["level"] == "warning" and any(map(line["event"].count, _BAD_WARNINGS)))
        ]

    def rule_count(self) -> int:
        """Return the number of rules, and of set and map elements, that onenth has written."""
        return sum(sum(family["rules"].values()) for family in self._families())

    def _families(self) -> list[Object]:
        return json.loads(self.proxy.get("/statusz", 10249).body)["families"]

    def _is_writing(self) -> bool:
        """Return whether onenth has yet to finish a sync in IPv6, if only the tenant uses it."""
        if isinstance(self.proxy, KubeProxy) or self._is_ipv6:
            return False
        (ipv6,) = (family for family in self._families() if family["family"] == "IPv6")
        return ipv6["pendingSeconds"] is not None

    def resident_bytes(self) -> int:
        """Return the proxy's resident memory."""
        return int(self._process().memory_info().rss)

    def _process(self) -> psutil.Process:
        assert self.proxy.process is not None
        return psutil.Process(self.proxy.process.pid)

    def _kill(self) -> None:
        self._earlier_problems = self.problems()
        children = self._process().children(recursive=True)
        self.proxy.close()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        # A killed iptables-restore holds the xtables lock until its system call returns, and
        # kube-proxy exits if it can't get that lock at startup.
        psutil.wait_procs(children, timeout=60)

    def _cpu_seconds(self) -> float:
        return sum(self._process().cpu_times()[:4]) if self.proxy.running else 0.0

    def _measure(self, action: Callable[[], object], patience: float) -> Phase:
        cpu_before = self._cpu_seconds()
        deadline = time.monotonic() + patience
        action()
        delays = [self._change_ordinary_service(patience) for _ in range(_CHANGES_PER_PHASE)]
        while self._is_writing():
            if time.monotonic() > deadline:
                raise StalledError(f"the tenant's rules weren't written within {patience:.0f} s")
            time.sleep(_PAUSE_SECONDS)
            delays.append(self._change_ordinary_service(patience))
        return Phase(max(delays), self._cpu_seconds() - cpu_before)

    def _change_ordinary_service(self, patience: float) -> float:
        """Give the ordinary Service a new port and endpoint, and return the seconds until it works.

        Both objects change, so that the proxy must have read the earlier events of both watches.
        """
        namespace = self._host.namespace
        number = next(self._ports)
        slice_port = {"name": "", "port": number, "protocol": "TCP"}
        cluster_ip, host_ip = _ORDINARY_IPS[self._is_ipv6], HOST_IPS[self._is_ipv6]
        family = socket.AF_INET6 if self._is_ipv6 else socket.AF_INET
        with namespace.call(lambda: socket.create_server((host_ip, number), family=family)):
            started = time.monotonic()
            self._host.api.put(
                service("ordinary", cluster_ip, ports=[port(number, target=number)]),
                endpoint_slice("ordinary", host_ip, ports=[slice_port]),
            )
            while not namespace.call(_connects, family, (cluster_ip, number)):
                assert self.proxy.running, self.proxy.recent_log()
                if time.monotonic() - started > patience:
                    raise StalledError(f"no sync within {patience:.0f} s")
                time.sleep(0.05)
            return time.monotonic() - started


def _connects(family: socket.AddressFamily, address: tuple[str, int]) -> bool:
    with socket.socket(family) as client:
        client.settimeout(0.1)
        return client.connect_ex(address) == 0


@contextlib.contextmanager
def new_trial(
    tenant: Sequence[Object], backend: str, directory: Path, *, kube_proxy: bool = False
) -> Iterator[Trial]:
    """Yield a trial in a new network namespace. ``backend`` is nft, legacy or ``NFTABLES``."""
    with contextlib.closing(Namespace.create(owned_name("trial"))) as namespace:
        namespace.ip(_NETWORK)
        with Host(namespace, directory) as host:
            proxy: RunningAgent
            if not kube_proxy:
                # A forked agent would share this process's memory, and skip the usual imports.
                flags = ("--cluster-cidr", "10.128.0.0/9,fd00:128::/32")
                proxy = host.agent(*flags, backend=backend, new_interpreter=True)
            elif backend == NFTABLES:
                proxy = KubeProxy(namespace, directory, host.api, mode=NFTABLES)
            else:
                proxy = KubeProxy(namespace, directory, host.api, backend=backend)
            with contextlib.closing(proxy):
                yield Trial(host, proxy, tenant)
