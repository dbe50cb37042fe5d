"""Tests that inject random faults into a live agent. Each run can be replayed from its seed."""
