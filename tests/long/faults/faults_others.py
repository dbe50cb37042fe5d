"""Faults in which a second proxy runs on the node.

The agent must report the conflict, and its rules must be correct after the other proxy has stopped.

Each fault is a generator that injects the fault, yields while the test changes some Services, and
then does any cleanup (see ``Fault`` in ``tests.long.faults.schedule``).
"""

import random
import time
from collections.abc import Iterator

from agent.addresses import Family
from tests.long.faults.run import PERIOD, Run
from tests.long.faults.schedule import Breaks, Fault
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import KUBE_PROXY, NFTABLES, tables
from tests.support.wait import until

CONTESTED = "another program keeps changing the rules, restoring them each time"
_KUBE_PROXY_RUNS = "another kube-proxy is running"
_KUBE_PROXY_SETTINGS = {
    "healthzBindAddress": "127.0.0.1:10356",
    "metricsBindAddress": "127.0.0.1:10349",
    "iptables": {"masqueradeBit": 15},
    "nftables": {"masqueradeBit": 15},
}


def _second_agent(run: Run, rng: random.Random) -> Iterator[None]:
    """Run a second agent for the same Services, with settings that produce conflicting rules."""
    other = {"flat": "tree", "tree": "flat"}[run.schedule.layout]
    flags = ["--dispatch", other, "--iptables-masquerade-bit", "15", "--failover", "none"]
    flags += ["--healthz-bind-address", "127.0.0.1:10356", "--metrics-bind-address", ""]
    second = run.make_agent(f"second-{rng.randrange(1 << 30)}", *flags)
    second.launch()

    def noticed() -> bool:
        assert second.running, second.recent_log()
        return _reports_conflict(run)

    try:
        until(noticed, what=run.agent.recent_log)
        yield
    finally:
        second.stop()
        second.close()


def _kube_proxy(run: Run, rng: random.Random) -> Iterator[None]:
    """Run kube-proxy in the agent's proxy mode, with another masquerade bit so the rules differ.

    Services keep changing until the conflict is reported, so that kube-proxy keeps writing rules.
    """
    is_nftables = run.backend == NFTABLES
    kube_proxy = KubeProxy(
        run.node,
        run.directory / f"second-{rng.randrange(1 << 30)}",
        run.directory / "agent/kubeconfig",
        backend="nft" if is_nftables else run.backend,
        mode=NFTABLES if is_nftables else "iptables",
        settings=_KUBE_PROXY_SETTINGS,
    )

    def noticed() -> bool:
        assert kube_proxy.running, kube_proxy.recent_log()
        run.churn(rng)
        time.sleep(PERIOD / 2)
        return _reports_conflict(run, _KUBE_PROXY_RUNS if is_nftables else CONTESTED)

    token = run.api.token
    if not run.schedule.tls:
        run.api.token = None  # kube-proxy sends no token without TLS
    kube_proxy.launch()
    try:
        until(noticed, what=kube_proxy.recent_log)
        yield
    finally:
        kube_proxy.stop()
        run.api.token = token
    if is_nftables:
        _take_over(run)
    elif Family.V6 in run.families:
        _remove_firewall(run)


def _take_over(run: Run) -> None:
    """Restart the agent and wait for it to delete the nftables table that kube-proxy left.

    The agent only deletes that table at startup, so a user would have to restart it too.
    """
    run.agent.stop()
    run.agent.start()

    def is_deleted() -> bool:
        return not any(tables(run.node, KUBE_PROXY, family.value) for family in run.families)

    until(is_deleted, what=run.agent.recent_log)


def _remove_firewall(run: Run) -> None:
    """Remove the IPv6 KUBE-FIREWALL chain that kube-proxy leaves behind.

    The agent doesn't use this chain in IPv6, so the test has to clean it up.
    """
    lines = [
        f"-D {chain} {rule}"
        for chain, rules in run.actual_tables(Family.V6)["filter"].items()
        for rule in rules
        if "-j KUBE-FIREWALL" in rule
    ]
    lines += [":KUBE-FIREWALL - [0:0]", "-X KUBE-FIREWALL"]
    run.restore(Family.V6, "\n".join(["*filter", *lines, "COMMIT", ""]), "--noflush")


def _reports_conflict(run: Run, event: str = CONTESTED) -> bool:
    """Return whether the agent both reports a conflict in its metrics and has logged ``event``."""
    name = "onenth_rules_contested"
    is_reported = any(run.agent.metric(name, ip_family=family.value) for family in run.families)
    return is_reported and bool(run.agent.logged(event))


FAULTS = (
    Fault("others: a second agent", _second_agent, alone=True, weight=0.5),
    Fault("others: a kube-proxy", _kube_proxy, Breaks.NEW, alone=True, weight=0.5),
)
