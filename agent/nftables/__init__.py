"""The nftables proxy mode, which programs Services as sets and maps in one table per IP family.

This package's own terms:

- *entry chain*: The chain that a verdict map sends a new connection to, and that picks a slot.
- *slot*: An endpoint's position among those of one destination in an endpoint map.
"""
