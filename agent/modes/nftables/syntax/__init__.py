"""Parses the keys of the maps of onenth and kube-proxy. ``agent.nft`` parses whole tables."""
