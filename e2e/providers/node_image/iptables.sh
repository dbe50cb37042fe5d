#!/bin/sh
# The iptables commands of kube-proxy. They use the backend that has the kubelet's hint chain.
backend=legacy
if xtables-nft-multi iptables-save -t mangle 2>/dev/null | grep -q '^:KUBE-IPTABLES-HINT'; then
  backend=nft
fi
exec "xtables-$backend-multi" "${0##*/}" "$@"
