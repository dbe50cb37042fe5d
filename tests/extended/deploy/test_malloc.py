"""Tests that the glibc tunables in the image and the systemd unit make malloc release memory."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

#: Imitates the agent reading rule dumps: allocates and frees strings of 5 to 8 MiB, interleaved
#: with small long-lived allocations. Prints how much the RSS grew, in MB.
ALLOCATION_SCRIPT = """
import random
def resident():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4096 / 1e6
random.seed(1)
small = [bytes(random.randrange(600, 3000)) for _ in range(8000)]
before = resident()
for _ in range(30):
    raw = bytes(random.randrange(5, 9) << 20)
    text = raw.decode()
    for kept in (raw, text):
        for _ in range(200):
            small[random.randrange(8000)] = bytes(random.randrange(600, 3000))
    del raw, text, kept
print(resident() - before)
"""


def rss_growth_mb(environment: dict[str, str]) -> float:
    """Run the allocation script with only this environment, and return its RSS growth."""
    argv = [sys.executable, "-c", ALLOCATION_SCRIPT]
    return float(subprocess.run(argv, env=environment, capture_output=True, check=True).stdout)


@pytest.mark.parametrize("name", ["Dockerfile", "deploy/systemd/onenth.service"])
def test_freed_large_strings_are_returned_to_the_kernel(name: str) -> None:
    """With the tunables, the script's RSS must grow by less than 3 MB.

    Retaining even one large string would exceed that. As a control, the script also runs without
    the tunables, and must then exceed the limit.
    """
    (tunables,) = re.findall(r"GLIBC_TUNABLES=(\S+)", (ROOT / name).read_text("utf-8"))
    assert rss_growth_mb({"GLIBC_TUNABLES": tunables}) < 3.0 < rss_growth_mb({})
