"""Find the nodes that host endpoints, probe them, and decide which to eject."""
