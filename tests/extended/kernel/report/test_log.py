"""Test what a running agent logs about a sync."""

import pytest

from tests.support.netns.running import NFTABLES
from tests.support.objects import endpoint, endpoint_slice, service


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
@pytest.mark.parametrize("verbosity", [3, 4])
def test_only_debug_level_shows_the_rules_that_were_written(host, backend, verbosity):
    host.api.put(service("a", "10.96.0.1"), endpoint_slice("a", endpoint("10.0.0.77")))

    agent = host.agent(f"--v={verbosity}", backend=backend).start()

    written = "".join(line["rules"] for line in agent.logged("writing rules"))
    assert ("10.0.0.77" in written) == (verbosity == 4)
