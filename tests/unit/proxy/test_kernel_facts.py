"""Tests for reading the sysctls and node addresses that the rules depend on."""

import errno
from unittest.mock import Mock

import pytest

from agent.errors import NetlinkError
from agent.linux.interface_addresses import InterfaceAddress
from agent.proxy import kernel_facts as facts
from agent.proxy.node_addresses import NodeAddresses


def test_running_out_of_file_descriptors_changes_no_fact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(facts, "read_int", lambda _name: 1)
    addresses = NodeAddresses([InterfaceAddress("192.0.2.10", 24, 2)], has_service_ips=False)
    monkeypatch.setattr(facts, "read_node_addresses", lambda: addresses)
    reader = facts.FactsReader(localnet=True)
    before = reader.read()

    monkeypatch.setattr(facts, "read_int", lambda _name: None)
    shortage = NetlinkError("Too many open files", errno.EMFILE)
    monkeypatch.setattr(facts, "read_node_addresses", Mock(side_effect=shortage))

    assert reader.read() == before
