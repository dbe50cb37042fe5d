"""Kernel access for nftables mode: reading and writing its tables through nft and netlink."""
