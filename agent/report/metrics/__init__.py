"""The agent's Prometheus metrics, and the handler that serves them."""
