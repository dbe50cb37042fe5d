"""The program nft, for nftables mode and failover: runs it, and parses what it prints."""
