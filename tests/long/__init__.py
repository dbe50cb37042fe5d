"""Long-running tests, each with a make target of its own."""
