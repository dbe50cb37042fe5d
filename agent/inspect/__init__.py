"""Traces packets and verifies actual rules, without I/O."""
