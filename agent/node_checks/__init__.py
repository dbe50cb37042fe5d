"""Checks of kernel settings and routes, shared by the agent and ``onenth verify``."""
