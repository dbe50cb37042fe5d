"""Run the ``nft`` binary and parse its output. Shared by nftables mode and ``agent.failover``."""
