"""Take a node over from kube-proxy, hand it back, or remove the rules."""
