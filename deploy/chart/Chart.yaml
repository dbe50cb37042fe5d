apiVersion: v2
name: onenth
description: A Service proxy based on iptables or nftables, with tools to inspect its rules
type: application
home: https://github.com/example/onenth/blob/main/README.md
# Both versions must match the Python package's version. A test enforces this.
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.29.0-0"
keywords: [kube-proxy, iptables, netfilter, service]
