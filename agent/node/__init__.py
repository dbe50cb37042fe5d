"""Prepares a node for the agent, checks its kernel settings and routes, and removes proxy rules."""
