"""Low-level access to the Linux kernel, through netlink, /proc and command-line tools."""
