"""Decides when to write the rules and when to check that they are intact. Does no I/O itself."""
