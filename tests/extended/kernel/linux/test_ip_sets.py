"""Test reading IP sets, with the real kernel."""

import threading

from pyroute2 import IPSet

from agent.addresses import Family
from agent.linux import ip_sets
from agent.linux.pyroute2_query import query


def test_reading_our_sets_never_fails_another_programs_swap(namespace):
    """Counting the members of the large set would take a few milliseconds."""
    sizes = {"first": 64, "large": 1 << 22, "small": 64, "ours": 512}
    namespace.call(ip_sets.create, Family.V4, sizes, timeout=60)
    found = []

    def read():
        found.extend(ip_sets.usages("ours".__eq__) for _ in range(50))

    def swap(neighbor):
        reader.start()
        while reader.is_alive():
            neighbor.swap("large", "small")

    reader = threading.Thread(target=namespace.call, args=[read])
    namespace.call(query, "swapping", IPSet, swap)

    assert found == [{"ours": ip_sets.SetUsage(512, 0, 0)}] * 50
