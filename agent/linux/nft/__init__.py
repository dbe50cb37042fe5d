"""Run the ``nft`` binary and parse its output, for nftables mode, failover and the diagnostics."""
