"""Long-running tests that check a live agent for resource leaks (``make soak``)."""
