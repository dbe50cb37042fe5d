"""Test that session affinity remembers more clients than xt_recent's 100, with real packets."""

import contextlib
import ipaddress
import json
import re
import signal
import subprocess
import threading
import time
from unittest import mock

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.kernel import client_sets
from agent.proxy.iptables.kernel.set_keeper import SetKeeper
from tests.support import programs
from tests.support.netns.first_packets import Packet, Router
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import BACKENDS, NFTABLES
from tests.support.netns.shim import Shim
from tests.support.objects import endpoint_slice, service
from tests.support.wait import until

#: For each IP family: the cluster IP, the first pod IP and the first client IP.
NETWORKS = {
    "IPv4": ("10.96.0.1", "10.64.0.1", "100.64.0.1"),
    "IPv6": ("fd00:96::1", "fd00:64::1", "fd00:c::1"),
}
QUARANTINED = "Service quarantined, the kernel rejected its rules"
WITHOUT_NET_RAW = ("setpriv", "--bounding-set", "-net_raw")


class Node:
    """A node with the sticky Service ``web``. Pods and clients are identified by numbers."""

    def __init__(self, host, router, backend, family):
        self.host = host
        self.backend = backend
        self.family = family
        self.agent = None
        self._router = router
        self._cluster_ip, self._first_pod, self._first_client = NETWORKS[family]
        spec = {
            "sessionAffinity": "ClientIP",
            "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 10800}},
        }
        host.api.put(service("web", self._cluster_ip, **spec))

    def start(self, **options):
        options = {"backend": self.backend} | options
        self.agent = self.host.agent("--failover", "none", **options).start()

    def set_pods(self, *numbers):
        """Replace the endpoints, and wait for the sync if an agent is running."""
        before = self._syncs() if self.agent and self.agent.running else None
        self.put_pods(*numbers)
        if before is not None:
            until(lambda: self._syncs() > before, what=self.agent.recent_log)

    def put_pods(self, *numbers):
        """Replace the endpoints without waiting."""
        ips = [str(ipaddress.ip_address(self._first_pod) + number) for number in numbers]
        self.host.api.put(endpoint_slice("web", *ips, family=self.family))

    def _syncs(self):
        return len(self.agent.logged("synced", family=self.family))

    def visit(self, clients):
        """Open one connection from each client, and return the endpoints that they reached."""
        first = ipaddress.ip_address(self._first_client)
        packets = [Packet(str(first + number), self._cluster_ip) for number in clients]
        return [outcome.end for outcome in self._router.send(packets)]

    def ipset(self, *arguments, stdin=""):
        return self.host.namespace.run([programs.require("ipset"), *arguments], stdin=stdin).stdout

    def sets(self):
        """Map the name of each IP set to its number of buckets."""
        found = re.findall(r"Name: (\S+).*?hashsize (\d+)", self.ipset("list", "-t"), re.DOTALL)
        return {name: int(buckets) for name, buckets in found}

    def wait_for_buckets(self, *buckets):
        until(lambda: sorted(self.sets().values()) == [*buckets], what=lambda: str(self.sets()))

    def problems(self):
        status = json.loads(self.agent.get("/statusz", 10249).body)
        found = (each for each in status["conditions"] if each["reason"] == "KernelProblem")
        return [text for each in found for text in each["details"]]


@pytest.fixture
def make_node(host):
    with Router(host.namespace) as router:
        yield lambda backend="nft", family="IPv4": Node(host, router, backend, family)


@pytest.fixture(
    params=[(backend, family) for backend in BACKENDS for family in NETWORKS], ids="-".join
)
def node(request, make_node):
    return make_node(*request.param)


def test_clients_that_outgrow_their_set_stay_put_through_a_restart(node):
    node.set_pods(0, 1)
    node.start()
    first = node.visit(range(1000))
    node.wait_for_buckets(4096, 4096)
    first += node.visit(range(1000, 6000))
    node.wait_for_buckets(32768, 32768)
    node.agent.stop()
    node.start()

    assert len(set(first)) == 2
    assert node.visit(range(6000)) == first


def test_a_new_endpoint_of_a_busy_service_starts_with_a_large_set(make_node):
    """The Service has no endpoints in between, as in a rollout with the Recreate strategy."""
    node = make_node()
    node.set_pods(0)
    node.start()
    node.visit(range(1000))
    node.wait_for_buckets(4096)
    node.set_pods()
    node.set_pods(1, 2)

    node.wait_for_buckets(4096, 4096)


def test_many_new_endpoints_share_the_clients_and_get_small_sets(make_node):
    node = make_node()
    node.set_pods(0)
    node.start()
    node.visit(range(1000))
    node.wait_for_buckets(4096)
    node.set_pods(*range(11))

    node.wait_for_buckets(*[512] * 10, 4096)


def test_a_handover_from_and_to_kube_proxy_moves_no_client(node):
    node.set_pods(0, 1)
    proxy = KubeProxy(node.host.namespace, node.host.directory, node.host.api, backend=node.backend)
    with contextlib.closing(proxy):
        proxy.launch().wait_ready()
        first = until(lambda: (ends := node.visit(range(120))) and ":8080" in ends[0] and ends)
        proxy.stop()
        node.start()
        second = node.visit(range(120))
        node.agent.stop()
        proxy.launch().wait_ready()
        run_onenth(node.host.namespace, "cleanup", "--keep-kube-proxy")

        assert first == second == node.visit(range(120))
        assert node.sets() == {}


@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
def test_a_returning_endpoint_does_not_take_its_clients_back(node, is_killed):
    """Its set is still there, as another program is using it. Pod 0's rule would come first."""
    node.set_pods(0)
    node.start()
    node.visit(range(50))
    (name,) = node.sets()
    if not is_killed:
        node.ipset("restore", stdin=f"create holder list:set\nadd holder {name}\n")
    saved = node.ipset("save", name)
    node.set_pods(1)
    moved = node.visit(range(50))
    if is_killed:
        node.agent.stop(signal.SIGKILL)
        node.ipset("restore", "-exist", stdin=saved)
    node.set_pods(0, 1)
    if is_killed:
        node.start()

    assert node.visit(range(50)) == moved


def fail_to_remove_a_pod(node, tmp_path):
    """Start with pods 0 and 1, and have pod 1 leave while no rule of the Service can be written."""
    shim = Shim(tmp_path)
    node.set_pods(0, 1)
    node.start(prefix=shim.prefix)
    shim.fail("^-A KUBE-SVC-")
    node.put_pods(0)
    node.agent.wait_logged("sync failed")


@pytest.mark.parametrize("backend", BACKENDS)
def test_an_endpoint_whose_rules_could_not_be_removed_keeps_its_clients(
    make_node, backend, tmp_path
):
    node = make_node(backend)
    fail_to_remove_a_pod(node, tmp_path)
    first = node.visit(range(400))
    node.set_pods(0, 1)

    assert len(set(first)) == 2
    assert node.visit(range(400)) == first


def test_the_set_of_an_endpoint_whose_rules_could_not_be_removed_still_grows(make_node, tmp_path):
    node = make_node()
    fail_to_remove_a_pod(node, tmp_path)
    node.visit(range(1000))

    node.wait_for_buckets(4096, 4096)


@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
@pytest.mark.parametrize("backend", BACKENDS)
def test_an_endpoint_whose_chain_could_not_be_deleted_does_not_take_its_clients_back(
    make_node, backend, is_killed, tmp_path
):
    """The chain gets no more packets, but still has the rule that adds clients to the set."""
    node = make_node(backend)
    shim = Shim(tmp_path)
    node.set_pods(0)
    node.start(prefix=shim.prefix)
    first = node.visit(range(50))
    (name,) = node.sets()
    shim.fail(name.replace("onenth4-", "^:KUBE-SEP-") + " ")
    node.put_pods(1)
    until(lambda: node.visit(range(1)) != first[:1])
    moved = node.visit(range(50))
    if is_killed:
        node.agent.stop(signal.SIGKILL)
    node.set_pods(0, 1)
    if is_killed:
        node.start()

    assert node.visit(range(50)) == moved


def test_unused_sets_are_destroyed_but_not_those_of_other_programs(node):
    node.ipset("create", "onenth4-theirs", "hash:ip", "hashsize", "64")
    node.set_pods(0, 1, 2)
    node.start()
    node.set_pods(0)
    node.wait_for_buckets(64, 512)
    node.agent.stop()
    run_onenth(node.host.namespace, "cleanup")

    assert node.sets() == {"onenth4-theirs": 64}


def test_a_set_outlives_its_last_rule_so_that_a_running_dump_can_still_look_it_up(make_node):
    """Another program's rule decides when the set is released. A slow machine only adds time."""
    node = make_node()
    node.set_pods(0)
    node.start()
    node.wait_for_buckets(512)
    (name,) = node.sets()
    theirs = ["INPUT", "-m", "set", "--match-set", name, "src"]
    node.host.namespace.run(["iptables-nft", "-A", *theirs])
    node.set_pods()
    released = time.monotonic()
    node.host.namespace.run(["iptables-nft", "-D", *theirs])
    node.wait_for_buckets()

    assert time.monotonic() - released >= 3


def test_sets_are_destroyed_in_a_change_to_nftables_mode(node):
    node.set_pods(0, 1)
    node.start()
    node.agent.stop()
    node.start(backend=NFTABLES)

    assert node.sets() == {}


def test_the_sets_of_a_service_that_was_deleted_during_a_restart_go(make_node):
    node = make_node()
    node.set_pods(0, 1)
    node.start()
    node.agent.stop()
    node.host.api.delete("Service", "web")
    node.start()

    node.wait_for_buckets()


def test_sets_have_the_oldest_revision_and_are_rarely_scanned(make_node):
    """The kernel scans a set three times per default timeout, but at least every three minutes."""
    node = make_node()
    node.set_pods(0)
    node.start()
    node.visit(range(1000))
    node.wait_for_buckets(4096)

    assert re.search(r"Revision: 0\n.* timeout 86400", node.ipset("list", "-t"))


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_program_that_saves_and_restores_all_sets_moves_no_client(make_node, backend):
    """By the time of the restore, one set has been enlarged, and another destroyed."""
    node = make_node(backend)
    node.set_pods(0, 1, 2)
    node.start()
    saved = node.ipset("save")
    node.set_pods(0, 1)
    first = node.visit(range(1000))
    node.wait_for_buckets(4096, 4096)
    node.ipset("restore", "-exist", stdin=saved)

    assert node.visit(range(1000)) == first


@pytest.mark.parametrize("backend", BACKENDS)
def test_rules_and_sets_return_after_a_firewall_has_destroyed_both(make_node, backend):
    node = make_node(backend)
    node.set_pods(0, 1)
    node.start()
    node.agent.send(signal.SIGSTOP)
    node.host.namespace.run([f"iptables-{backend}", "-w", "-t", "nat", "-F"])
    until(lambda: node.host.namespace.run(["ipset", "destroy"], check=False).returncode == 0)
    node.agent.send(signal.SIGCONT)
    node.agent.wait_rules("--match-set")

    assert node.visit(range(400)) == node.visit(range(400))
    assert not node.agent.logged(QUARANTINED)


def test_a_set_that_another_program_is_listing_is_enlarged_later_without_a_warning(make_node):
    """The listing stalls, as nobody reads its output."""
    node = make_node()
    node.set_pods(0)
    node.start()
    node.agent.send(signal.SIGSTOP)
    (name,) = node.sets()
    node.ipset(
        "restore", stdin="".join(f"add {name} 100.65.{n // 250}.{n % 250}\n" for n in range(9000))
    )
    with node.host.namespace.popen(["ipset", "list", name], stdout=subprocess.PIPE) as listing:
        listing.stdout.read(1)
        node.agent.send(signal.SIGCONT)
        node.visit(range(300))
        until(lambda: "onenth4-spare" in node.sets() or node.sets()[name] == 32768)
        listing.kill()
    node.wait_for_buckets(32768)

    assert not node.agent.logged("cannot maintain IP sets, retrying")


def test_a_node_without_sticky_services_makes_no_request_that_would_load_a_module(tmp_path):
    kernel = mock.Mock()
    keeper = SetKeeper(Family.V4, kernel)
    threads = threading.active_count()
    with (
        mock.patch("agent.linux.ip_sets._MODULE", tmp_path / "not loaded"),
        mock.patch("agent.linux.ip_sets._HAS_CREATED", threading.Event()),
        mock.patch("socket.socket", side_effect=AssertionError),
    ):
        keeper.refresh()
        keeper.provide({Key("default", "web"): {}})

    assert (kernel.mock_calls, threading.active_count()) == ([], threads)


def test_without_sets_the_last_100_clients_stay_put(make_node):
    node = make_node()
    node.set_pods(0, 1)
    node.start(prefix=WITHOUT_NET_RAW)

    assert node.visit(range(100)) == node.visit(range(100))
    node.wait_for_buckets()


def test_an_endpoint_whose_set_cannot_be_created_is_served_without_it(make_node):
    """A rule can't use the set that is in the way, which is for the other IP family, and in use."""
    node = make_node()
    node.set_pods(0, 1)
    node.start()
    names = set(node.sets())
    node.set_pods(0)
    node.wait_for_buckets(512)
    node.agent.send(signal.SIGSTOP)
    (name,) = names - node.sets().keys()
    lines = f"create {name} hash:ip family inet6", "create holder list:set", f"add holder {name}"
    node.ipset("restore", stdin="\n".join(lines))
    node.agent.send(signal.SIGCONT)
    node.set_pods(0, 1)

    assert len(set(node.visit(range(100)))) == 2


def test_a_set_that_is_destroyed_before_its_rule_is_written_quarantines_nothing(
    make_node, tmp_path
):
    node = make_node()
    node.set_pods(0)
    shim = Shim(tmp_path)
    node.start(prefix=shim.prefix)
    before = node.sets().keys()
    shim.hold("10.64.0.2")
    node.host.api.put(endpoint_slice("web", "10.64.0.1", "10.64.0.2"))
    node.ipset("destroy", *until(lambda: node.sets().keys() - before - {"onenth4-probe"}))
    shim.hold(None)
    node.agent.wait_rules("10.64.0.2")

    assert not node.agent.logged(QUARANTINED)


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_a_full_set_degrades_the_status_and_names_the_service(make_node, backend):
    node = make_node(backend)
    node.set_pods(0)
    node.start()
    if backend == NFTABLES:
        name = "endpoint-default/web/tcp//10.64.0.1/8080"
        ips = ", ".join(str(ipaddress.ip_address("100.65.0.0") + n) for n in range(65535))
        node.host.namespace.run(
            ["nft", "-f", "-"], stdin=f"add element ip onenth {name} {{ {ips} }}\n"
        )
    else:
        node.ipset(
            "add",
            *node.sets(),
            f"100.65.0.0-{ipaddress.ip_address('100.65.0.0') + client_sets.MAX_CLIENTS}",
        )
    node.visit(range(1))
    node.agent.stop()
    node.start()  # instead of waiting 30 s for the next check

    (problem,) = until(lambda: [text for text in node.problems() if "affinity" in text])

    assert problem.startswith("default/web: new clients get no session affinity")


def test_a_set_that_another_program_has_swapped_is_still_enlarged(make_node):
    """The other set's members have no timeouts."""
    node = make_node()
    node.set_pods(0)
    node.start()
    node.ipset(
        "restore", stdin=f"create other hash:ip hashsize 512\nswap other {min(node.sets())}\n"
    )
    node.visit(range(600))

    node.wait_for_buckets(512, 4096)


def test_a_set_that_was_in_use_during_a_change_of_mode_goes_later(make_node):
    node = make_node()
    node.set_pods(0)
    node.start()
    node.agent.stop()
    node.host.namespace.run(["nft", "flush", "ruleset"])
    node.ipset("restore", stdin=f"create holder list:set\nadd holder {min(node.sets())}\n")
    flags = "--failover", "none", "--iptables-sync-period", "200ms"
    agent = node.host.agent(*flags, backend=NFTABLES).start()
    node.ipset("destroy", "holder")
    node.wait_for_buckets()

    assert [line for line in agent.logs() if line["level"] == "error"] == []
