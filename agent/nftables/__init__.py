"""The nftables proxy mode, which programs Services as sets and maps in one table per IP family."""
