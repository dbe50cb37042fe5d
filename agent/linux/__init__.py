"""Access to the Linux kernel through netlink, /proc and binaries. Knows nothing about Services.

This package's own terms:

- *outline*: An nftables table's chains and rule handles, without the content of its rules.
"""
