"""A simulated cluster in network namespaces, for ``onenth demo``, tests and benchmarks."""
