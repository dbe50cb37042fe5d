"""iptables mode: kube-proxy's chains, written with iptables-restore."""
