"""Test that the agent's timers don't depend on the wall clock."""

from pathlib import Path

from tests.long.faults.clock import WallClockOffset
from tests.support.netns.running import Host
from tests.support.objects import endpoint, endpoint_slice, service


def test_flushed_rules_are_repaired_after_the_clock_is_set_back(host: Host, tmp_path: Path) -> None:
    """With the agent's clock ahead of the kernel's, every wait is like one during such a step."""
    clock = WallClockOffset(tmp_path)
    clock.set(3600)
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))
    options = {"backend": "nft", "environment": clock.environment(), "new_interpreter": True}
    agent = host.agent("--iptables-sync-period", "1s", **options).start()

    for _ in range(2):  # the first repair may follow an event from the start
        host.namespace.run(["iptables-nft", "-t", "nat", "-F"])
        agent.wait_rules("10.96.0.1/32")
