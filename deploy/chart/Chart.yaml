apiVersion: v2
name: onenth
description: A Service proxy with iptables or nftables rules, and tools to inspect them
type: application
home: https://github.com/example/onenth/blob/main/README.md
# The version of the package; a test compares them.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
keywords: [kube-proxy, iptables, netfilter, service]
