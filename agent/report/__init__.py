"""The agent's monitoring outputs: logs, metrics, status, health checks and their HTTP servers.

This package's own terms:

- *outage*: A run of a Service port's failures, for one reason, without a quiet minute in between.
"""
