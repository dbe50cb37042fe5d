"""Access to the Linux kernel through netlink, /proc and binaries. Knows nothing about Services."""
