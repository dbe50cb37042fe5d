"""The Service proxy: watch the cluster, store its state, schedule syncs, and program iptables.

ARCHITECTURE.md follows a change through this package, and lists its terms.
"""
