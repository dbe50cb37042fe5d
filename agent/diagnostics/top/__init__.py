"""Read Services and connection counts from onenth's own rules, for ``top`` and ``explain``."""
