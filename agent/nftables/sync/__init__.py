"""The logic that keeps onenth's nftables table up to date. It does no I/O of its own."""
