"""The Service proxy: watch the cluster, store its state, schedule syncs, and program iptables."""
