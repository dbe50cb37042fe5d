"""The I/O for routing around dead endpoints: nftables, probes, raw packets and worker threads."""
