"""HTTP servers that stay responsive under a flood, and a client for the servers on this node."""
