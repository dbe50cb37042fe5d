"""Compiles Services, endpoints and the node's configuration into the desired iptables rules."""
