"""Turn the agent's internal events into log lines, conditions, metrics and Kubernetes Events."""
