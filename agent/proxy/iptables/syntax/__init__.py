"""The text of iptables rules: building it, comparing it, and parsing iptables-save output."""
