"""Run an agent against a real API server behind a real HAProxy, which closes idle connections.

The server sends a bookmark only once a minute, so HAProxy closes the watches of a quiet cluster.
"""

import contextlib
import json

import pytest

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from tests.support import programs
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import HOST_IPS, RunningAgent
from tests.support.objects import node
from tests.support.real_api_server import PORT, RealApiServer
from tests.support.wait import until

KINDS = ("Service", "EndpointSlice", "Node")
IDLE_SECONDS = 6
ADDRESS = "127.0.0.1:7443"
CONFIG = f"""
global
    maxconn 100
listen api
    mode tcp
    bind {ADDRESS}
    timeout connect 10s
    timeout client {IDLE_SECONDS}s
    timeout server {IDLE_SECONDS}s
    server api 127.0.0.1:{PORT}
"""


def watch_ends(agent, reason):
    name = "onenth_source_watch_ends_total"
    return [agent.metric(name, kind=kind, reason=reason) or 0 for kind in KINDS]


@pytest.fixture(name="agent")
def _agent(tmp_path):
    with contextlib.ExitStack() as stack:
        namespace = stack.enter_context(contextlib.closing(Namespace.create(owned_name("lb"))))
        namespace.run(["ip", "link", "set", "lo", "up"])
        namespace.ip(f"address add {HOST_IPS[0]} dev lo")
        namespace.ip("route add default dev lo")
        namespace.write_sysctl("net/ipv4/ip_forward", 1)
        api = stack.enter_context(RealApiServer(namespace, tmp_path / "api"))
        api.put(node(HOST_IPS[0]))

        config = tmp_path / "haproxy.cfg"
        config.write_text(CONFIG, "utf-8")
        haproxy = namespace.popen([programs.require("haproxy"), "-db", "-f", str(config)])
        stack.enter_context(haproxy)
        stack.callback(haproxy.kill)
        until(lambda: ADDRESS in namespace.run(["ss", "-Hltn"]).stdout)

        flags = "--kubeconfig", str(api.kubeconfig(address=ADDRESS)), "--failover=none"
        agent = RunningAgent(namespace, tmp_path, None, *flags)
        stack.callback(agent.close)
        yield agent.start()


def test_watches_end_before_the_idle_timeout_with_no_effect_but_a_note(agent):
    until(lambda: min(watch_ends(agent, "closed")) >= 1, what=agent.recent_log)
    cuts, lines = watch_ends(agent, "broken"), len(agent.logs())
    until(lambda: min(watch_ends(agent, "closed")) >= 3, what=agent.recent_log)

    assert watch_ends(agent, "broken") == cuts
    assert [line for line in agent.logs()[lines:] if "kind" in line] == []
    assert len(agent.logged("list complete")) == len(KINDS)
    document = json.loads(agent.get("/statusz", 10249).body)
    assert document["state"] == "healthy", document["conditions"]
    status = run_onenth(agent.namespace, "status")
    assert status.returncode == 0
    assert "an idle timeout of two minutes saves" in " ".join(status.stdout.split())
