"""The I/O layer of iptables mode: runs the iptables binaries and reads the kernel's tables."""
