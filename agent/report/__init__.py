"""The agent's monitoring outputs: logs, metrics, status, health checks and their HTTP servers."""
