"""Test that route_localnet is only enabled once a firewall rule protects loopback services.

Node ports on 127.0.0.1 need this sysctl, but it also lets neighboring hosts reach anything that
listens on loopback (CVE-2020-8558). Both the agent and the ``onenth init`` command can set it.
"""

import sys
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from tests.support.netns.running import (
    BACKENDS,
    LOCALHOST_NODE_PORTS,
    Host,
    iptables,
    nftables_objects,
    tables,
)
from tests.support.netns.shim import Shim
from tests.support.wait import until

ROUTE_LOCALNET = "net/ipv4/conf/all/route_localnet"


def read_route_localnet(host: Host) -> str:
    return host.namespace.run(["cat", f"/proc/sys/{ROUTE_LOCALNET}"]).stdout.strip()


def is_loopback_protected(host: Host, backend: str) -> bool:
    """Return whether the three DROP rules and the jumps to their chains each exist once."""
    chains = tables(host.namespace, backend).get("filter", {})
    rules = " ".join([*chains.get("KUBE-FIREWALL", ()), *chains.get("KUBE-FIREWALL-INPUT", ())])
    jumps = [chains.get(chain, []).count("-j KUBE-FIREWALL") for chain in ("INPUT", "OUTPUT")]
    jumps.append(chains.get("INPUT", []).count("-j KUBE-FIREWALL-INPUT"))
    return "block incoming localnet" in rules and rules.count("DROP") == 3 and jumps == [1, 1, 1]


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("kubelet", [False, True], ids=["alone", "with the kubelet's chain"])
def test_loopback_firewall_rule_exists_before_the_first_sync(
    host: Host, backend: str, *, kubelet: bool
) -> None:
    """The agent enables route_localnet at startup, so it must write the firewall rule then too.

    Waiting for the first sync would leave loopback exposed for as long as the API server stalls.

    If the kubelet has already created KUBE-FIREWALL, the agent keeps the kubelet's rule in that
    chain and doesn't add a second jump from INPUT.
    """
    if kubelet:
        iptables(host.namespace, backend, "-t", "filter", "-N", "KUBE-FIREWALL")
        iptables(host.namespace, backend, "-A", "KUBE-FIREWALL", "-m", "mark", "--mark", "9",
                 "-j", "DROP")  # fmt: skip
        iptables(host.namespace, backend, "-A", "INPUT", "-j", "KUBE-FIREWALL")
    host.api.stall()
    agent = host.agent(LOCALHOST_NODE_PORTS, backend=backend).launch()
    agent.wait_logged("kernel setting changed", name=ROUTE_LOCALNET)

    chains = tables(host.namespace, backend)["filter"]
    assert read_route_localnet(host) == "1"
    assert [chains[chain].count("-j KUBE-FIREWALL") for chain in ("INPUT", "OUTPUT")] == [1, 1]
    assert "block incoming localnet connections" in chains["KUBE-FIREWALL"][0]
    assert len(chains["KUBE-FIREWALL"]) == 1 + kubelet
    assert "KUBE-SERVICES" not in chains  # nothing has been synced

    host.api.resume()
    agent.wait_ready()
    until(lambda: is_loopback_protected(host, backend))


def test_route_localnet_stays_off_if_the_firewall_rule_is_rejected(
    host: Host, tmp_path: Path
) -> None:
    """The agent logs why it left the sysctl alone, and still becomes ready."""
    shim = Shim(tmp_path)
    shim.refuse("block incoming localnet")
    agent = host.agent(LOCALHOST_NODE_PORTS, prefix=shim.prefix).start()

    assert read_route_localnet(host) == "0"
    (line,) = agent.logged("cannot change kernel setting", name=ROUTE_LOCALNET)
    assert "cannot write the rule that protects loopback services" in line["reason"]


def run_init(namespace: Namespace, backend: str, *prefix: str) -> str:
    """Run ``onenth init``, and return its output about route_localnet as one line."""
    argv = [*prefix, sys.executable, "-m", "agent", "init", "--iptables-backend", backend]
    zero = ("max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait")
    done = namespace.run(
        [*argv, LOCALHOST_NODE_PORTS, *(f"--conntrack-{option}=0" for option in zero)]
    )
    output = " ".join(done.stdout.split())
    return output[output.index(ROUTE_LOCALNET) :]


@pytest.mark.parametrize("backend", BACKENDS)
def test_init_writes_the_firewall_rule_with_route_localnet(host: Host, backend: str) -> None:
    """``init`` writes the firewall rule itself, because the agent may start much later.

    Running ``init`` a second time must not duplicate the rule or the jumps to it.
    """
    assert run_init(host.namespace, backend) == f"{ROUTE_LOCALNET}: wanted 1, was 0, written"
    assert (read_route_localnet(host), is_loopback_protected(host, backend)) == ("1", True)

    host.namespace.write_sysctl(ROUTE_LOCALNET, 0)
    run_init(host.namespace, backend)
    assert (read_route_localnet(host), is_loopback_protected(host, backend)) == ("1", True)


def test_init_leaves_route_localnet_off_if_the_firewall_rule_is_rejected(
    host: Host, tmp_path: Path
) -> None:
    """``init`` explains that it left the sysctl alone because it couldn't write the rule."""
    shim = Shim(tmp_path)
    shim.refuse("block incoming localnet")

    output = run_init(host.namespace, "nft", *shim.prefix)
    assert output.startswith(f"{ROUTE_LOCALNET}: wanted 1, was 0, refused: cannot write the rule")
    assert read_route_localnet(host) == "0"


def test_init_in_nftables_mode_protects_loopback_with_a_separate_table(host: Host) -> None:
    onenth = [sys.executable, "-m", "agent"]
    flags = [
        "--proxy-mode=nftables",
        "--nodeport-addresses=localhost",
        "--conntrack-max-per-core=0",
    ]
    host.namespace.run([*onenth, "init", *flags])
    assert read_route_localnet(host) == "1"
    guard = nftables_objects(host.namespace, "onenth-loopback", "IPv4")
    assert guard["loopback-guard"][2].startswith('ip daddr 127.0.0.0/8 iifname != "lo" ')
    assert guard["loopback-guard-drop"][-1] == "drop"
