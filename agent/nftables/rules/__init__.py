"""Compile Services and their endpoints into the desired contents of onenth's nftables table."""
