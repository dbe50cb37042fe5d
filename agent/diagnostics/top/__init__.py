"""Measure each Service's connection rates and failover activity, for ``onenth top``."""
