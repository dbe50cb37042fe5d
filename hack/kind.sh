#!/bin/sh
# Creates or deletes a kind cluster that runs onenth instead of kube-proxy.
# Usage: make kind, make kind-delete. The Makefile sets the uppercase variables.
# The script must also run on macOS, so it uses only POSIX sh and POSIX options.
set -eu
cd "$(dirname "$0")/.."
control_plane="$KIND_CLUSTER-control-plane"
# A dummy mount at this path marks a cluster as created by this script, which won't touch any other.
# Docker can list a container's mounts even while the cluster is stopped.
marker=/etc/created-by-onenth
retry_hint="On a slow machine, run 'make kind' again: it will reuse this cluster."

fail() {
  echo "$*" >&2
  exit 1
}

[ -n "$KIND_CLUSTER" ] || fail "KIND_CLUSTER is empty: set it to a name, or leave it unset"

require() { # require PROGRAM URL
  command -v "$1" >/dev/null || fail "$1 is not installed: see $2"
}

kube() {
  kubectl --context "kind-$KIND_CLUSTER" "$@"
}

has_cluster() {
  clusters="$(kind get clusters 2>&1)" || fail "kind cannot list its clusters: $clusters"
  printf '%s\n' "$clusters" | grep -qxF "$KIND_CLUSTER"
}

require_own_cluster() {
  docker container inspect --format '{{range .Mounts}}{{println .Destination}}{{end}}' \
    "$control_plane" 2>/dev/null | grep -qxF "$marker" \
    || fail "the kind cluster $KIND_CLUSTER was not created by 'make kind', so it was left untouched:" \
      "choose another name with KIND_CLUSTER=NAME"
}

build_image() {
  build_log="$("$MAKE" --no-print-directory image 2>&1)" || {
    printf '%s\n' "$build_log" >&2
    fail "cannot build the image $IMAGE: see the log above"
  }
}

create_cluster() {
  kind create cluster --name "$KIND_CLUSTER" ${KIND_NODE_IMAGE:+--image "$KIND_NODE_IMAGE"} --config - <<END
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
networking: {kubeProxyMode: none}
nodes:
  - role: control-plane
    extraMounts: [{hostPath: /dev/null, containerPath: $marker, readOnly: true}]
  - role: worker
  - role: worker
END
}

wait_for_api_server() {
  attempts=0
  until response="$(kube get --raw /readyz --request-timeout=5s 2>&1)"; do
    attempts=$((attempts + 1))
    [ "$attempts" -lt 60 ] || fail "the API server is not ready: $response" "$retry_hint"
    sleep 2
  done
}

load_image() {
  # "kind load docker-image" fails with some Docker image stores, but an archive always works.
  archive="$(mktemp)"
  trap 'rm -f "$archive"' EXIT
  docker save "$IMAGE" >"$archive"
  kind load image-archive --name "$KIND_CLUSTER" "$archive"
}

install_agent() {
  # A rebuilt image keeps its tag, so reapplying an existing DaemonSet wouldn't replace the pods.
  kube -n kube-system delete daemonset onenth --ignore-not-found --cascade=foreground
  manifests="$(kubectl kustomize deploy/overlays/kind)"
  printf '%s\n' "$manifests" | sed "s/kind-control-plane/$control_plane/" | kube apply -f -
  kube -n kube-system rollout status daemonset/onenth --timeout=300s \
    || fail "onenth is not ready: check 'kubectl -n kube-system logs daemonset/onenth'." "$retry_hint"
}

# The README walkthrough deploys web servers next, and the scheduler skips nodes that aren't ready.
wait_for_nodes() {
  kube wait nodes --all --for condition=Ready --timeout=300s >/dev/null \
    || fail "a node is not ready: check 'kubectl get nodes'." "$retry_hint"
}

wait_for_dns() {
  kube -n kube-system delete pod onenth-dns-check --ignore-not-found --now >/dev/null
  kube -n kube-system run onenth-dns-check --image "$IMAGE" --restart Never --command -- \
    sh -c 'until getent hosts kubernetes.default.svc.cluster.local; do sleep 1; done' >/dev/null
  kube -n kube-system wait pod/onenth-dns-check --for 'jsonpath={.status.phase}=Succeeded' \
    --timeout=300s >/dev/null \
    || fail "cluster DNS is not working: check 'kubectl -n kube-system get pods'." "$retry_hint"
  kube -n kube-system delete pod onenth-dns-check >/dev/null
}

# Failover depends on kernel features. All kind nodes share a kernel, so one agent's status will do.
warn_without_failover() {
  status="$(kube -n kube-system exec daemonset/onenth --container onenth -- onenth status)" \
    || fail "cannot read the status of onenth. $retry_hint"
  reason="$(printf '%s\n' "$status" | sed -e '/^  last sync/,$d' | sed -n '/^  failover .*unavailable/,$p')"
  if [ -n "$reason" ]; then
    printf '\nWarning: Services work, but failover is unavailable, so connections will fail in the walkthrough below.\n'
    printf '%s\n' "$reason"
  fi
}

print_next_steps() {
  cat <<END

onenth is running in the cluster $KIND_CLUSTER, and kubectl now uses that cluster.
To continue the walkthrough in README.md, start three web servers and a client:

END
  sed -n '/^\$ make kind$/,/^```$/s/^\$ /  /p' README.md | sed 1d
  printf '\nTo remove the cluster: make kind-delete KIND_CLUSTER=%s\n' "$KIND_CLUSTER"
}

require docker https://docs.docker.com/get-started/get-docker/
require kind https://kind.sigs.k8s.io/docs/user/quick-start/#installation
docker info >/dev/null 2>&1 || fail "cannot connect to Docker: start it, and check that 'docker info' works"

if [ "$1" = delete ]; then
  if has_cluster; then
    require_own_cluster
    kind delete cluster --name "$KIND_CLUSTER"
  else
    echo "There is no kind cluster $KIND_CLUSTER."
  fi
  exit
fi

require kubectl https://kubernetes.io/docs/tasks/tools/
if has_cluster; then
  require_own_cluster
fi
echo "This takes about five minutes, or longer on a slow machine or connection."
echo "[1/5] Building the image $IMAGE..."
build_image
echo "[2/5] Starting the kind cluster $KIND_CLUSTER..."
if has_cluster; then
  # The README walkthrough kills a worker. Restart it, or the DaemonSet rollout would never finish.
  kind get nodes --name "$KIND_CLUSTER" | xargs docker start >/dev/null
  kind export kubeconfig --name "$KIND_CLUSTER"
  wait_for_api_server
else
  create_cluster
fi
echo "[3/5] Loading the image into the nodes..."
load_image
echo "[4/5] Starting onenth..."
install_agent
echo "[5/5] Waiting until the nodes are ready and a pod can reach the kube-dns Service..."
wait_for_nodes
wait_for_dns
warn_without_failover
print_next_steps
