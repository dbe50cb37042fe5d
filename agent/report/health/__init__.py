"""The health checks of the agent and of Services."""
