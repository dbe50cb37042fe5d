"""Reads, evaluates and verifies iptables rules. Only ``reader`` and ``mode_reader`` perform I/O."""
