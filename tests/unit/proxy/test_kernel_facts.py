"""Tests for reading the sysctls and node addresses that the rules depend on."""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING
from unittest.mock import Mock

from agent.errors import NetlinkError
from agent.proxy import kernel_facts as facts

if TYPE_CHECKING:
    import pytest


def test_running_out_of_file_descriptors_changes_no_fact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(facts, "read_int", lambda _name: 1)
    monkeypatch.setattr(facts, "node_cidrs", lambda: ("192.0.2.10/24",))
    reader = facts.FactsReader(localnet=True)
    before = reader.read()

    monkeypatch.setattr(facts, "read_int", lambda _name: None)
    shortage = NetlinkError("Too many open files", errno.EMFILE)
    monkeypatch.setattr(facts, "node_cidrs", Mock(side_effect=shortage))

    assert reader.read() == before
