"""Merge the nodes' responses into the reports that the kubectl plugin prints. Does no I/O."""
