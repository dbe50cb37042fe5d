"""Check that FakeKernel, the unit tests' in-memory iptables, behaves like the real binaries."""

import random

import pytest

from agent.addresses import Family
from agent.errors import RestoreError
from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.syntax.save_parser import parse_save
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.kernel_transaction import BUILT_IN
from tests.support.netns.running import NamespaceRunner, installed_tool

TABLES = ("nat", "filter")
#: A chain only jumps to later ones, because kernels differ in when they detect a loop.
CHAINS = ("ONE", "TWO", "THREE", "FOUR")
VALID_RULES = (
    '-m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d {ip} --dport 80 -j TWO',
    "-m comment --comment plain_words -m udp -p udp ! -s {cidr} --dport 53 -j THREE",
    "-p tcp --dport 443 -i cali+ -j FOUR",
    "-m udp -p udp -d {cidr} --dport 1024:2047 -j FOUR",
    "! -i eth0 -j ONE",
    "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "-m conntrack ! --ctstate DNAT,NEW -j RETURN",
    "-m statistic --mode random --probability 0.3333333333 -j TWO",
    "-m statistic --mode random --probability 0.0142857143 -j TWO",
    "-m recent --name ONE --rcheck --seconds 10800 --reap -j ONE",
    "-m recent --name ONE --set -m tcp -p tcp -j DNAT --to-destination {endpoint}",
    "-m mark ! --mark 0x004000/0x004000 -j RETURN",
    "-j MARK --or-mark 0x004000",
    "-j MARK --xor-mark 0x004000",
    "-j MASQUERADE --random-fully",
    "-m addrtype --dst-type LOCAL -m udp -p udp --dport 7 -j REJECT",
    "-d {cidr} -m addrtype --src-type LOCAL -j ACCEPT",
    "-j ACCEPT",
    "-j DROP",
)
INVALID_RULES = (
    "-j NO-SUCH-CHAIN",
    "--nonsense 1 -j ACCEPT",
    "--dport 80 -j ACCEPT",
    "-m tcp -p tcp --dport 65536 -j ACCEPT",
    "-d {other_family} -j ACCEPT",
    "-m conntrack --ctstate WRONG -j ACCEPT",
    "-m nfacct --nfacct-name no_such_counter -j ACCEPT",
    "-j DNAT --to-destination {endpoint}",
)
ADDRESSES = {
    Family.V4: {
        "ip": "10.96.0.1",
        "cidr": "10.1.2.3/8",
        "endpoint": "10.0.0.1:8080",
        "other_family": "fd00::1",
    },
    Family.V6: {
        "ip": "fd00::1",
        "cidr": "fd00:1:2::3/48",
        "endpoint": "[fd00::9]:8080",
        "other_family": "10.0.0.1",
    },
}


def random_line(rng, table):
    chain = rng.choice((*CHAINS, *BUILT_IN[table]))
    loops = CHAINS[: CHAINS.index(chain) + 1] if chain in CHAINS else ()
    rule = rng.choice([rule for rule in VALID_RULES if not rule.endswith(loops)])
    weights = {
        f"-A {chain} {rule}": 15,
        f"-I {chain} {rule}": 3,
        f"-I {chain} 1 {rule}": 1,
        f"-D {chain} {rule}": 1,
        f"-A {chain} {rng.choice(INVALID_RULES)}": 2,
        f"-F {chain}": 1,
        f"-N {chain}": 1,
        f"-X {rng.choice(CHAINS)}": 2,
        "nonsense": 1,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


def random_input(rng, family):
    """Return an input for iptables-restore, which may or may not be valid."""
    table = rng.choice(TABLES)
    declarations = [f":{chain} - [0:0]" for chain in rng.sample(CHAINS, rng.randint(0, 4))]
    lines = [random_line(rng, table) for _ in range(rng.randint(1, 3))]
    return "\n".join([f"*{table}", *declarations, *lines, "COMMIT", ""]).format(**ADDRESSES[family])


def error_kind(kernel, text):
    try:
        kernel.restore(text)
    except RestoreError as error:
        return error.kind
    return None


@pytest.mark.parametrize("family", list(Family), ids=lambda family: family.value)
@pytest.mark.parametrize("backend", list(Backend), ids=lambda backend: backend.value)
def test_fake_accepts_the_same_inputs_and_has_the_same_rules(backend, family, namespace):
    tool = installed_tool(backend)
    runner = NamespaceRunner(namespace)
    real = Iptables(tool, family, runner=runner, lock_wait=1)
    fake = FakeKernel(family)
    rng = random.Random(f"{backend.value} {family.value}")  # noqa: S311 (test data)
    outcomes = []

    for _ in range(80):
        text = random_input(rng, family)
        outcomes.append(error_kind(real, text))
        assert error_kind(fake, text) == outcomes[-1], text
        for table in TABLES:
            saved = tool.save(family, runner, table=table)
            assert parse_save(fake.save(table)) == parse_save(saved), text

    assert 20 <= outcomes.count(None) <= 60, "too few inputs were valid, or too few invalid"
