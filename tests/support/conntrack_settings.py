"""A conntrack configuration for tests in which the agent must leave the kernel's values alone."""

import dataclasses

from agent.proxy.config.loader import load

#: kube-proxy's ``conntrack`` configuration, in which zero means "keep the current value".
NO_CONNTRACK_SETTINGS = dataclasses.replace(
    load().config.conntrack, max_per_core=0, tcp_established_timeout=0, tcp_close_wait_timeout=0
)
