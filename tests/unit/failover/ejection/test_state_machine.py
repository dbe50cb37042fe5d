"""Tests for when ``NodeDetector`` ejects and restores nodes, with a manual clock and fake probes.

When an endpoint doesn't reply to a client, its node becomes a *suspect*. The detector then *probes*
the node: it sends packets to see whether the node is alive. If the probe fails, the node is
*ejected*: its endpoints get no new traffic.

Probes also fail if the local node's link is down, so a failed probe counts only if another node (a
*witness*) replied at about the same time. No witness is needed if there are at most ten other nodes
(*peers*), because so few nodes really can all fail at once.

A node is UNANSWERED, and can't be ejected, until it first replies to a probe and becomes ANSWERING.
An ejected node that comes back is on PROBATION for up to a minute, during which it is briefly
ejected again (SUSPENDED) if none of its pods responds. A node that stays ejected for two minutes is
put ON_TRIAL: it gets traffic again, in case the ejection was wrong.
"""

import math
from collections import Counter
from collections.abc import Collection

import pytest

from agent.failover.ejection.probe_limit import ProbeLimit
from agent.failover.ejection.state_machine import NodeDetector, ProbeResult
from agent.proxy.state.ejection import NodeState
from tests.support.destinations import A, B, C, PeersHarness, on

RED, BLUE, NEW = "192.0.2.2", "192.0.2.3", "192.0.2.4"
#: Seconds between detector ticks. A power of two avoids rounding errors in the clock.
TICK = 0.125
#: Seconds until a probe times out.
PROBE = 1.0
#: Seconds from the start of a probe until it sends its last packet.
LAST_PACKET = 0.5


class Network(PeersHarness):
    """A detector with two simulated peers: node red with endpoints A and B, and node blue with C.

    Attributes:
        unreachable: The node IPs that don't reply to probes.
        unresponsive: The endpoint IPs that haven't replied to a client, or None if unknown.
        unresponsive_seconds: How long those endpoints are reported to have been unresponsive.
        replied_at: When each endpoint last replied to a client.
        probes: How many probes have been started, by node IP.
        history: The time and IP of every probe.
        sample: The unresponsive endpoint IPs that are known even if ``unresponsive`` is None.
        failure: The result of a probe that gets no reply.
        can_read_replies: Whether the detector can find out which endpoints have replied.
    """

    def __init__(self, *, confirms_deaths: bool = False, table_size: int = 1024) -> None:
        super().__init__(red=RED, blue=BLUE)
        self.put(on("red", A), on("red", B), on("blue", C))
        self.confirms_deaths = confirms_deaths
        self.unreachable: set[str] = set()
        self.unresponsive: Collection[str] | None = ()
        self.unresponsive_seconds = TICK
        self.replied_at: dict[str, float] = {}
        self.probes: Counter[str] = Counter()
        self.history: list[tuple[float, str]] = []
        self.sample: Collection[str] = ()
        self.failure = ProbeResult.NO_REPLY
        self.can_read_replies = True
        self._running: dict[str, float] = {}
        self.detector = NodeDetector(
            self.peers,
            confirms_deaths=lambda: self.confirms_deaths,
            start_probe=self._start,
            limit=ProbeLimit(table_size, self.clock),
            has_replied=self._has_replied,
            clock=self.clock,
        )

    @property
    def red(self) -> NodeState:
        return self.detector.states()["red"]

    def kill_red(self) -> None:
        """Make probes of node red fail, and report its endpoint A as unresponsive."""
        self.unreachable = {RED}
        self.unresponsive = [A]

    def run(self, seconds: float, *, replying: str = "") -> set[NodeState]:
        """Run the detector for ``seconds``, and return every state that node red had after a tick.

        ``replying`` is the IP of an endpoint that keeps replying to clients during that time.
        """
        states = set()
        for _ in range(round(seconds / TICK)):
            self.clock.now += TICK
            self.replied_at[replying] = self.clock()
            unresponsive = (
                None
                if self.unresponsive is None
                else dict.fromkeys(self.unresponsive, self.unresponsive_seconds)
            )
            self.detector.tick(self._take_finished_probes(), unresponsive, self.sample)
            states.add(self.red)
        return states

    def count(self, state: NodeState) -> int:
        return Counter(self.detector.states().values())[state]

    def _take_finished_probes(self) -> dict[str, ProbeResult]:
        results = {}
        for ip, started_at in self._running.items():
            age = self.clock() - started_at
            if ip not in self.unreachable and age <= LAST_PACKET + TICK:
                results[ip] = ProbeResult.REPLIED
            elif age >= PROBE:
                results[ip] = self.failure
        for ip in results:
            del self._running[ip]
        return results

    def _start(self, ip: str) -> None:
        self._running[ip] = self.clock()
        self.probes[ip] += 1
        self.history.append((self.clock(), ip))

    def _has_replied(self, ips: Collection[str], since: float) -> bool | None:
        if not self.can_read_replies:
            return None
        return any(self.replied_at.get(ip, -math.inf) > since for ip in ips)


@pytest.fixture(name="network")
def _network() -> Network:
    """Return a network in which both nodes have replied to their first probe."""
    network = Network()
    network.run(1)
    return network


@pytest.fixture(name="ejected")
def _ejected(network: Network) -> Network:
    """Return a network in which node red has just been ejected.

    Its endpoints get no more traffic, so none of them is reported as unresponsive.
    """
    network.kill_red()
    network.run(TICK + PROBE)
    network.unresponsive = ()
    return network


def test_healthy_nodes_get_one_probe(network: Network) -> None:
    network.run(600)
    assert network.probes == {RED: 1, BLUE: 1}


def test_one_failed_probe_ejects_only_the_suspect(ejected: Network) -> None:
    assert ejected.detector.states() == {"red": NodeState.EJECTED, "blue": NodeState.ANSWERING}


def test_node_that_has_never_replied_is_not_ejected() -> None:
    network = Network()
    network.kill_red()
    assert network.run(300) == {NodeState.UNANSWERED}


def test_opened_firewall_is_noticed_within_a_minute() -> None:
    network = Network()
    network.unreachable = {RED}
    network.run(600)
    network.unreachable = set()
    assert NodeState.ANSWERING in network.run(60 + TICK)


def test_node_without_an_address_counts_as_unanswered(network: Network) -> None:
    network.put(on("red", A), on("invented", B))
    network.run(TICK)
    assert network.detector.states()["invented"] is NodeState.UNANSWERED


def test_healthy_suspect_is_probed_once_a_second_but_not_ejected(network: Network) -> None:
    network.unresponsive = [A, B]
    assert network.run(60) == {NodeState.ANSWERING}
    assert network.probes == {RED: 1 + 60, BLUE: 1}


@pytest.mark.parametrize("ticks", [0, 1, 7])
def test_false_alarms_delay_a_probe_by_at_most_a_second(network: Network, ticks: int) -> None:
    network.unresponsive = [B]
    network.run(10 + ticks * TICK)
    network.kill_red()
    assert NodeState.EJECTED in network.run(1 + PROBE)


def test_dead_node_is_ejected_even_if_unresponsive_endpoints_are_unknown(network: Network) -> None:
    network.unreachable = {RED}
    network.unresponsive = None
    assert NodeState.EJECTED in network.run(TICK + PROBE)


def add_zone(network: Network, size: int = 60) -> tuple[list[str], list[str]]:
    """Replace node blue with ``size`` nodes that have one pod each. Return (node IPs, pod IPs)."""
    zone = {
        f"zone-{number}": (f"198.18.{number // 256}.{number % 256}",)
        for number in range(1, size + 1)
    }
    pods = [f"10.{64 + number // 256}.{number % 256}.9" for number in range(1, size + 1)]
    network.directory.addresses = {"red": (RED,), **zone}
    network.put(on("red", A), *map(on, zone, pods, strict=True))
    network.run(1)
    return [ip for (ip,) in zone.values()], pods


def kill_zone(network: Network, *, suspects: int) -> None:
    """Add 60 nodes, make them unreachable, and run for five minutes.

    Only the first ``suspects`` nodes have a pod that is reported as unresponsive.
    """
    nodes, pods = add_zone(network)
    network.unreachable = set(nodes)
    network.unresponsive = pods[:suspects]
    network.run(300)  # long enough for red, the only live node, to be picked as a witness


@pytest.mark.parametrize(("suspects", "ejected"), [(9, 9), (10, 60)])
def test_ten_dead_nodes_trigger_a_probe_of_every_node(
    network: Network, suspects: int, ejected: int
) -> None:
    kill_zone(network, suspects=suspects)
    assert sum(state.is_dead for state in network.detector.states().values()) == ejected


def test_zone_outage_costs_a_healthy_node_one_probe(network: Network) -> None:
    """Ten dead nodes suggest a zone outage, so every healthy node is probed once.

    Node red should get two probes: one at startup and one after the outage. To keep red from also
    being probed as a witness, the test makes another healthy node a suspect. That node replies to
    its probes, so the detector needs no other witness.
    """
    nodes, pods = add_zone(network)
    network.run(1)  # or the nodes that were probed last become suspects later, and need witnesses
    network.unreachable = set(nodes[:10])
    network.unresponsive = [*pods[:10], pods[-1]]
    network.run(30)
    assert network.probes[RED] == 1 + 1


@pytest.mark.parametrize(("peers", "ejected"), [(2, 2), (10, 10), (11, 0), (60, 0)])
def test_unreachable_peers_are_all_ejected_only_in_a_small_cluster(
    network: Network, peers: int, ejected: int
) -> None:
    nodes, pods = add_zone(network, peers - 1)
    network.unreachable = {RED, *nodes}
    network.unresponsive = [A, *pods]
    network.run(30)
    assert network.count(NodeState.EJECTED) == ejected


@pytest.mark.parametrize("ticks", range(1, 26))
def test_link_outage_of_any_length_ejects_nothing(network: Network, ticks: int) -> None:
    nodes, _ = add_zone(network)
    network.unreachable = {RED, *nodes}
    network.unresponsive = [A]
    states = network.run(ticks * TICK)
    network.unreachable = set()
    assert states | network.run(5) == {NodeState.ANSWERING}


@pytest.mark.parametrize("ticks", range(8))
def test_slow_arp_after_a_link_outage_ejects_nothing(network: Network, ticks: int) -> None:
    nodes, _ = add_zone(network)
    network.unreachable = {RED, *nodes}
    network.unresponsive = [A]
    network.run(3 + ticks * TICK)
    network.unreachable = {RED}
    states = network.run(1)
    network.unreachable = set()
    assert states | network.run(5) == {NodeState.ANSWERING}


def test_witnesses_do_not_delay_an_ejection(network: Network) -> None:
    add_zone(network)
    network.kill_red()
    assert NodeState.EJECTED in network.run(TICK + PROBE)


def test_false_alarms_need_no_witnesses(network: Network) -> None:
    nodes, _ = add_zone(network)
    network.unresponsive = [A]
    network.run(10)
    assert {network.probes[ip] for ip in nodes} == {1}


def test_probes_are_rate_limited(network: Network) -> None:
    """The test runs for eight ticks: one for the burst of 50, and seven that allow 12.5 each."""
    nodes, _ = add_zone(network, 250)
    assert sum(network.probes[ip] for ip in nodes) == 137


@pytest.fixture(name="large")
def _large() -> tuple[Network, list[str], list[str]]:
    """Return a network with more nodes than its neighbor table holds, their IPs and pod IPs."""
    network = Network(table_size=100)
    nodes, pods = add_zone(network, 150)
    network.run(300)
    assert network.count(NodeState.ANSWERING) == 151
    return network, nodes, pods


@pytest.mark.parametrize("is_known", [True, False])
def test_probes_leave_room_in_the_neighbor_table_if_all_endpoints_are_silent(
    large: tuple[Network, list[str], list[str]], *, is_known: bool
) -> None:
    network, nodes, pods = large
    network.unreachable = set(nodes[::3])
    network.unresponsive = pods if is_known else None
    network.run(200)

    for start in {int(at) for at, _ in network.history}:
        assert len({ip for at, ip in network.history if start <= at < start + 60}) <= 65


def test_nodes_take_turns_if_probes_must_wait(large: tuple[Network, list[str], list[str]]) -> None:
    network, nodes, _ = large
    network.probes.clear()
    network.unresponsive = None
    network.run(300)
    assert network.probes.keys() == {RED, *nodes}


def test_known_suspect_does_not_wait_for_routine_probes(
    large: tuple[Network, list[str], list[str]],
) -> None:
    network, nodes, pods = large
    network.unresponsive = None
    network.probes.clear()
    network.run(10)
    victim = next(index for index, ip in enumerate(nodes) if ip not in network.probes)

    network.unreachable = {nodes[victim]}
    network.sample = [pods[victim]]
    network.run(TICK + PROBE)
    assert network.count(NodeState.EJECTED) == 1


def test_dead_zone_gets_under_30_probes_a_second(network: Network) -> None:
    nodes, pods = add_zone(network, 350)
    network.run(5)
    network.unreachable = set(nodes[:300])
    network.unresponsive = pods[:300]
    network.run(10)
    network.unresponsive = ()
    network.probes.clear()
    network.run(60)
    assert network.count(NodeState.EJECTED) == 300
    assert network.probes.total() < 30 * 60


def test_probes_of_a_firewalled_node_back_off() -> None:
    """The interval doubles up to a minute: probes start at 0, 2, 6, 14, 30, 62, 122 and 182 s."""
    network = Network()
    network.kill_red()
    network.run(200)
    assert network.probes[RED] == 8


def test_node_that_was_reachable_only_at_its_second_ip_can_be_ejected() -> None:
    network = Network()
    network.directory.addresses = {"red": (NEW, RED)}
    network.unreachable = {NEW}
    network.run(5)
    network.unreachable = {NEW, RED}
    network.unresponsive = [A]
    assert NodeState.EJECTED in network.run(TICK + PROBE)


@pytest.fixture(name="rebooted")
def _rebooted(ejected: Network) -> Network:
    """Return a network in which node red is on probation, and can soon be probed again."""
    ejected.unreachable = set()
    ejected.run(1.25)
    return ejected


def test_rebooted_node_without_pods_is_suspended(rebooted: Network) -> None:
    rebooted.unresponsive = [A]
    assert NodeState.SUSPENDED in rebooted.run(0.5)


def test_rst_from_the_host_network_does_not_end_a_probation(rebooted: Network) -> None:
    rebooted.unresponsive = [A]
    assert NodeState.SUSPENDED in rebooted.run(0.5, replying=RED)


def test_suspension_lasts_six_seconds(rebooted: Network) -> None:
    rebooted.unresponsive = [A]
    rebooted.run(0.5)
    rebooted.unresponsive = ()
    assert rebooted.run(5.5) == {NodeState.SUSPENDED}
    assert NodeState.PROBATION in rebooted.run(0.5)


def test_suspended_node_that_dies_is_ejected(rebooted: Network) -> None:
    rebooted.unresponsive = [A]
    rebooted.run(0.5)
    rebooted.unresponsive = ()
    rebooted.unreachable = {RED}
    assert NodeState.EJECTED in rebooted.run(1.5 + PROBE)


def test_one_responding_pod_ends_a_probation(rebooted: Network) -> None:
    rebooted.unresponsive = [A]
    rebooted.run(0.5, replying=B)
    assert rebooted.run(30) == {NodeState.ANSWERING}


def test_unresponsive_pods_cannot_prolong_a_probation(rebooted: Network) -> None:
    rebooted.unresponsive = [A]
    rebooted.run(60 + TICK)
    assert rebooted.run(600) == {NodeState.ANSWERING}


def test_request_lost_during_the_outage_suspends_nothing(rebooted: Network) -> None:
    """An unanswered request from before the node came back says nothing about its pods now."""
    rebooted.unresponsive = [A]
    rebooted.unresponsive_seconds = 4
    assert rebooted.run(1) == {NodeState.PROBATION}


def test_node_is_not_suspended_if_unresponsive_endpoints_are_unknown(rebooted: Network) -> None:
    rebooted.unresponsive = None
    assert rebooted.run(10) == {NodeState.PROBATION}


def test_reply_to_a_probe_restores_the_node(ejected: Network) -> None:
    ejected.unreachable = set()
    assert NodeState.PROBATION in ejected.run(0.5 + TICK)


def test_endpoint_reply_between_two_probes_restores_the_node(ejected: Network) -> None:
    ejected.run(TICK, replying=B)
    assert NodeState.PROBATION in ejected.run(1.5)


def test_late_endpoint_reply_delays_each_ejection_by_only_one_probe(network: Network) -> None:
    for _ in range(5):
        network.kill_red()
        network.run(0.5, replying=B)
        assert NodeState.EJECTED in network.run(2 * PROBE)
        network.unreachable = set()
        network.run(2)


def test_stray_replies_from_a_dead_node_are_not_mistaken_for_a_firewall(ejected: Network) -> None:
    ejected.unresponsive = [A]
    for _ in range(5):
        ejected.run(TICK, replying=B)
        ejected.run(4)
        assert ejected.red is NodeState.EJECTED


def test_node_behind_a_new_firewall_becomes_unanswered_instead_of_ejected(network: Network) -> None:
    """If three probes in a row fail while a pod keeps replying, the detector assumes a firewall."""
    network.kill_red()
    assert network.run(3 * PROBE, replying=B) == {NodeState.ANSWERING}
    assert network.run(60) == {NodeState.UNANSWERED}


def test_ejected_node_is_put_on_trial_after_two_minutes(ejected: Network) -> None:
    assert ejected.run(120 - TICK) == {NodeState.EJECTED}
    ejected.run(1.5)
    assert ejected.run(60) == {NodeState.ON_TRIAL}


def test_node_on_trial_is_ejected_again_if_an_endpoint_is_unresponsive(ejected: Network) -> None:
    ejected.run(122)
    ejected.unresponsive = [A]
    assert NodeState.EJECTED in ejected.run(1.5)


def test_probe_that_cannot_be_sent_ejects_nothing(network: Network) -> None:
    network.failure = ProbeResult.NOT_SENT
    network.kill_red()
    assert network.run(10) == {NodeState.ANSWERING}


def test_ejection_waits_until_endpoint_replies_can_be_read(network: Network) -> None:
    network.can_read_replies = False
    network.kill_red()
    assert network.run(10) == {NodeState.ANSWERING}
    network.can_read_replies = True
    assert NodeState.EJECTED in network.run(PROBE)


def test_node_with_a_new_address_is_looked_up_instead_of_ejected(network: Network) -> None:
    network.kill_red()
    network.run(0.75)
    assert network.directory.lookups == ["red"]
    network.directory.addresses = {"red": (NEW,)}
    assert network.run(10) == {NodeState.ANSWERING}


def test_all_addresses_are_tried_after_a_change_of_address(ejected: Network) -> None:
    """The Node's first address is unreachable from here, like a private IP at another site."""
    private = "10.8.0.2"
    ejected.unreachable.add(private)
    ejected.directory.addresses = {"red": (private, NEW)}
    assert NodeState.PROBATION in ejected.run(2)


def test_dead_node_is_only_probed_at_the_address_that_used_to_reply(ejected: Network) -> None:
    """Its second address may be a virtual IP that another machine has taken over."""
    ejected.directory.addresses = {"red": (RED, NEW)}
    assert ejected.run(10) == {NodeState.EJECTED}


def test_node_that_died_after_a_change_of_address_stays_ejected(ejected: Network) -> None:
    ejected.unreachable.add(NEW)
    ejected.directory.addresses = {"red": (NEW,)}
    assert ejected.run(10) == {NodeState.EJECTED}


def test_ejected_node_is_looked_up_four_times(ejected: Network) -> None:
    """The detector asks the API server whether an unreachable node's IP has changed.

    These lookups are limited to four per outage.
    """
    ejected.run(900)
    assert ejected.directory.lookups == ["red"] * 4


def test_node_without_endpoints_is_forgotten(ejected: Network) -> None:
    ejected.put(on("blue", C))
    assert ejected.detector.tick({}, {A: TICK})
    assert list(ejected.detector.states()) == ["blue"]


@pytest.fixture(name="full")
def _full() -> Network:
    """Return a healthy network whose detector confirms deaths, as at the ``full`` level."""
    network = Network(confirms_deaths=True)
    network.run(1)
    return network


def test_node_is_confirmed_dead_after_failing_probes_for_five_seconds(full: Network) -> None:
    """Probes start 1.5 s apart and take a second, so the fourth ends 5.5 s after the first."""
    full.kill_red()
    full.run(5.5)
    assert full.detector.confirmed_dead() == []
    full.run(TICK)
    assert full.detector.confirmed_dead() == ["red"]


def test_default_level_confirms_no_deaths_and_needs_no_witness(ejected: Network) -> None:
    ejected.run(30)
    assert (ejected.detector.confirmed_dead(), ejected.probes[BLUE]) == ([], 1)


def test_death_is_confirmed_once_a_service_is_raised_to_full(ejected: Network) -> None:
    ejected.run(30)
    ejected.confirms_deaths = True
    ejected.run(8)
    assert ejected.detector.confirmed_dead() == ["red"]


def test_confirmation_is_withdrawn_even_after_the_last_service_has_left_full(full: Network) -> None:
    full.kill_red()
    full.run(10)
    full.confirms_deaths = False
    full.unreachable = set()
    full.run(1.5)
    assert full.detector.confirmed_dead() == []


def test_confirmed_death_needs_no_more_witnesses(full: Network) -> None:
    full.kill_red()
    full.run(30)
    assert (full.detector.confirmed_dead(), full.probes[BLUE]) == (["red"], 1 + 4)


@pytest.mark.parametrize("replying", ["node", "pod"])
def test_any_reply_withdraws_the_confirmation(full: Network, replying: str) -> None:
    full.kill_red()
    full.run(10)
    if replying == "node":
        full.unreachable = set()
    full.run(1.5, replying=B if replying == "pod" else "")
    assert full.detector.confirmed_dead() == []


def test_small_cluster_ejects_without_a_witness_but_confirms_nothing(full: Network) -> None:
    full.kill_red()
    full.unreachable = {RED, BLUE}
    full.run(30)
    assert (full.red, full.detector.confirmed_dead()) == (NodeState.EJECTED, [])


@pytest.mark.parametrize("ticks", range(12))
def test_node_that_is_last_to_reply_after_a_link_outage_is_not_confirmed_dead(
    full: Network, ticks: int
) -> None:
    full.unresponsive = [A, C]
    full.unreachable = {RED, BLUE}
    full.run(10 + ticks * TICK)
    full.unreachable = {RED}
    full.run(4)
    assert full.detector.confirmed_dead() == []


def test_node_without_endpoints_can_be_the_witness(full: Network) -> None:
    full.put(on("red", A))
    full.kill_red()
    full.run(6)
    assert full.detector.confirmed_dead() == ["red"]


def test_suspect_is_not_used_as_a_witness_while_another_node_replies(full: Network) -> None:
    full.directory.addresses = {**full.directory.addresses, "green": (NEW,)}
    full.kill_red()
    full.unresponsive = [A, C]
    full.run(6)
    assert full.probes[BLUE] == 1 + 6


@pytest.mark.parametrize(("unreachable", "dead"), [(set(), []), ({RED}, ["red"])])
def test_check_finds_a_dead_node_that_no_client_has_noticed(
    full: Network, unreachable: set[str], dead: list[str]
) -> None:
    full.unreachable = unreachable
    full.detector.check([A])
    full.run(6)
    assert full.detector.confirmed_dead() == dead
