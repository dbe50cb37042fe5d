#!/bin/sh
# kubeadm restarts the kubelet when its configuration is complete. entrypoint.sh waits for that.
if [ "$1" = restart ]; then
  touch /kind/kubelet-configured
fi
