#!/bin/bash
# Stands in for systemd on a kind node: runs containerd, the kubelet and the pod network.
set -euo pipefail

# The kubelet writes these sysctls, which aren't namespaced. Bind-mount copies over them so that the
# host's values don't change.
protect_host_settings() {
  for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    cat "/proc/sys/$name" >"/run/${name##*/}"
    mount --bind "/run/${name##*/}" "/proc/sys/$name"
  done
}

# With cgroup v2, a cgroup can delegate controllers to its children only if it has no processes.
leave_root_cgroup() {
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir -p /sys/fs/cgroup/init
    echo 1 >/sys/fs/cgroup/init/cgroup.procs
    echo $$ >/sys/fs/cgroup/init/cgroup.procs
    for controller in $(</sys/fs/cgroup/cgroup.controllers); do
      echo "+$controller" >/sys/fs/cgroup/cgroup.subtree_control
    done
  fi
}

keep_running() { # NAME COMMAND...
  while true; do
    "${@:2}" >>"/var/log/$1.log" 2>&1 || sleep 1
  done
}

run_kubelet() {
  # shellcheck source=/dev/null # kubeadm writes this file
  source /var/lib/kubelet/kubeadm-flags.env
  read -ra options <<<"$KUBELET_KUBEADM_ARGS"
  # The last two options avoid operations that require CAP_SYS_RESOURCE.
  kubelet "${options[@]}" --config /var/lib/kubelet/config.yaml \
    --kubeconfig /etc/kubernetes/kubelet.conf \
    --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf \
    --cgroup-driver cgroupfs --cgroup-root / --fail-cgroupv1=false \
    --oom-score-adj 0 --max-open-files "$(ulimit -Hn)"
}

leave_root_cgroup
protect_host_settings
# The ptp CNI plugin enables forwarding only when the first pod starts, but a node without pods
# needs it too, to serve node ports.
echo 1 >/proc/sys/net/ipv4/ip_forward
mount --make-rshared /
mkdir -p /etc/cni/net.d /etc/kubernetes/manifests
[ -s /etc/machine-id ] || tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
# kind waits for this systemd message before it configures the node.
echo "Reached target Multi-User System."

keep_running containerd containerd &
until [ -e /kind/kubelet-configured ]; do sleep 0.1; done
keep_running kubelet run_kubelet &
keep_running network network.sh &
wait
