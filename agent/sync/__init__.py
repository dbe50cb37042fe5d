"""Schedules and plans syncs and audits, without I/O."""
