"""Fault injection tests for a live agent. Each random schedule is reproducible from its seed."""
