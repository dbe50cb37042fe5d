# shellcheck shell=bash
# Shell functions for docs/migrate.md and docs/upgrade.md. Load them into bash or zsh with:
#
#   source deploy/migration.sh
#
#   patch_kube_proxy            keep kube-proxy off onenth's nodes, and kubeadm away from kube-proxy
#   unpatch_kube_proxy          undo that
#   unpark_kube_proxy           let kube-proxy run on new nodes again
#   migrate NODE... | --all     switch nodes from kube-proxy to onenth, one at a time
#   roll_back NODE... | --all   switch them back
#   wait_for_agent NODE         wait until a node's agent is ready, and its only proxy
#   pod_on NODE [DAEMONSET]     print the name of a node's pod, by default the agent's
#
# If a node's new proxy doesn't start, the node gets its previous one back. A node is "down" if its
# Ready condition isn't True. All functions are safe to repeat, and succeed only if they have
# finished, so they can guard a later command with &&.

# How many seconds to wait for a node's pods to become ready.
MIGRATION_TIMEOUT=${MIGRATION_TIMEOUT:-300}
# How many seconds to leave between two nodes. A node fails its load balancer's health checks while
# it switches, and gets traffic again only after it has passed several.
MIGRATION_PAUSE=${MIGRATION_PAUSE:-30}
# How many seconds to wait for the control plane to accept a label or to schedule a pod.
MIGRATION_CONTROL_PLANE_TIMEOUT=${MIGRATION_CONTROL_PLANE_TIMEOUT:-30}

# The nodes that onenth's DaemonSets can run on (docs/compatibility.md).
_SUPPORTED_NODES='kubernetes.io/os=linux,eks.amazonaws.com/compute-type notin (fargate,auto)'
_SUPPORTED_NODES+=',type!=virtual-kubelet,liqo.io/type!=virtual-node'
_SUPPORTED_NODES+=',!node-role.kubernetes.io/virtual-node'
# Matches the reasons with which the kubelet reports a container that can't start or has crashed.
_CANNOT_START='[A-Za-z]*(Err|BackOff|Invalid|OOMKilled)[A-Za-z]*'
# The exit status of _migrate_node and _roll_back_node for a node that was already down.
_NODE_DOWN=75

patch_kube_proxy() {
  local default
  default=$(_default_proxy) || return
  if [[ $default == onenth ]]; then
    _delete_dangerous_revisions && _set_kube_proxy_selector kube-proxy || return
  fi
  _system_kubectl patch daemonset kube-proxy --patch-file deploy/kube-proxy-patch.yaml \
    && _set_kubeadm_proxy_disabled true
}

unpatch_kube_proxy() {
  local agents
  agents=$(_system_kubectl get daemonsets -l onenth.dev/default-proxy=onenth -o name) || return
  [[ -z $agents ]] || _fail "Make kube-proxy the default for new nodes first." || return
  _set_kube_proxy_selector null \
    && _system_kubectl patch daemonset kube-proxy -p "$(grep -v onenth.dev/proxy deploy/kube-proxy-patch.yaml)" \
    && _set_kubeadm_proxy_disabled null
}

unpark_kube_proxy() {
  _label_default_nodes && _set_kube_proxy_selector null
}

migrate() {
  local affinity
  affinity=$(_system_kubectl get daemonset kube-proxy -o 'jsonpath={.spec.template.spec.affinity}') || return
  [[ $affinity == *onenth.dev/proxy* ]] \
    || _fail "Run patch_kube_proxy first, and make sure that no add-on manager reverts it." || return
  _switch_nodes migrate onenth "$_SUPPORTED_NODES" "$@"
}

roll_back() {
  local installed pods image
  _system_kubectl get daemonset kube-proxy >/dev/null && pods=$(_pods) || return
  installed=$(_system_kubectl get daemonset onenth --ignore-not-found -o name \
    && kubectl get nodes --selector onenth.dev/proxy=onenth -o name) || return
  if [[ -z $installed ]]; then
    echo "Nothing to do: no node runs onenth."
    return
  fi

  # Don't stop working agents during a failed upgrade, because the cleanup uses the new image too.
  image=$(awk -v fatal="$_CANNOT_START" '$1 == "onenth" && $2 ~ fatal { print $3; exit }' <<<"$pods")
  if [[ -n $image && $pods == *'onenth ready '* && $pods != *" ready $image "* ]]; then
    _fail "The cleanup needs the image $image, which doesn't start. Undo the upgrade first."
    return
  fi
  _switch_nodes roll_back kube-proxy "$_SUPPORTED_NODES,onenth.dev/proxy" "$@"
}

wait_for_agent() {
  _wait_for_pods "${1:?usage: wait_for_agent NODE}" onenth
}

# Unlike "kubectl logs daemonset/onenth", this can't pick a node that is down.
pod_on() {
  local node=${1:?usage: pod_on NODE [DAEMONSET]} daemonset=${2:-onenth} pods
  pods=$(_pods --field-selector "spec.nodeName=$node") || return
  awk -v owner="$daemonset" '$1 == owner { print "pod/" $4; exit }' <<<"$pods" | grep . \
    || _fail "$node has no $daemonset pod"
}

_system_kubectl() {
  kubectl --namespace kube-system "$@"
}

_fail() {
  echo "$*" >&2
  return 1
}

_default_proxy() {
  _system_kubectl get daemonset onenth -o 'jsonpath={.metadata.labels.onenth\.dev/default-proxy}' | grep . \
    || _fail "This needs the chart to be installed with migration.enabled=true."
}

# Makes the default explicit, so that only kube-proxy's nodes can be unlabeled.
_label_default_nodes() {
  local default
  default=$(_default_proxy) || return
  [[ $default != onenth ]] \
    || kubectl label nodes -l "$_SUPPORTED_NODES,!onenth.dev/proxy" onenth.dev/proxy=onenth >/dev/null
}

# Deletes the Helm revisions that run no agent on unlabeled nodes. Once kube-proxy is parked, a
# "helm rollback" to one of them would leave those nodes without a proxy.
_delete_dangerous_revisions() {
  local release='owner=helm,name=onenth' revisions revision manifest
  revisions=$(_system_kubectl get secrets --selector "$release,status!=deployed" \
    -o 'jsonpath={.items[*].metadata.labels.version}') || return
  # shellcheck disable=SC2116 # zsh splits the output of a command, but not a variable
  for revision in $(echo "$revisions"); do
    manifest=$(helm get manifest onenth --namespace kube-system --revision "$revision") || return
    if [[ $manifest != *'args: [run]'* || $manifest == *'onenth.dev/proxy: onenth'* ]]; then
      _system_kubectl delete secrets --selector "$release,version=$revision" || return
    fi
  done
}

_set_kube_proxy_selector() {
  _system_kubectl patch daemonset kube-proxy -p "spec: {template: {spec: {nodeSelector: {onenth.dev/proxy: $1}}}}"
}

# Does nothing without kubeadm, or if its configuration predates the field (v1beta3).
_set_kubeadm_proxy_disabled() {
  local config
  config=$(_system_kubectl get configmap kubeadm-config --ignore-not-found -o 'jsonpath={.data.ClusterConfiguration}') || return
  [[ -z $config || $config == *kubeadm.k8s.io/v1beta3* ]] && return
  config=$(kubectl patch --local -f - --type merge -p "proxy: {disabled: $1}" -o yaml <<<"$config") \
    && config=$(kubectl create configmap kubeadm-config --from-literal "ClusterConfiguration=$config" --dry-run=client -o yaml) \
    && _system_kubectl patch configmap kubeadm-config -p "$config"
}

# Usage: _switch_nodes migrate|roll_back NEW-PROXY SELECTOR NODE...|--all
# Skips nodes that are already down. Stops at any other failure, even if it is the node going down,
# because the switch may have caused it and would do the same to the next node.
_switch_nodes() {
  local action=$1 proxy=$2 selector=$3 nodes node state switched='' result down=''
  shift 3
  _label_default_nodes || return
  case ${1-} in
    --all) nodes=$(kubectl get nodes --selector "$selector" -o name) || return ;;
    '') _fail "usage: $action NODE... | --all" || return ;;
    *) nodes=$(kubectl get nodes "$@" -o name) || return ;;
  esac

  # shellcheck disable=SC2013 # node names have no spaces
  for node in $(cut -d / -f 2 <<<"$nodes"); do
    state=$(_node_state "$node") || return
    if [[ $state == True/* && $state != */"$proxy" ]]; then
      if [[ -n $switched ]]; then
        echo "Waiting $MIGRATION_PAUSE seconds for load balancers to see $switched healthy again."
        sleep "$MIGRATION_PAUSE" || return
      fi
      switched=$node
    fi
    "_${action}_node" "$node" && result=0 || result=$?
    case $result in
      0) echo "$node: done" ;;
      "$_NODE_DOWN") down+=" $node" ;;
      *) _fail "Stopped at $node. Find the cause before you repeat the command." || return ;;
    esac
  done
  [[ -z $down ]] || _fail "These nodes are down:$down. Repeat the command once they're Ready or deleted."
}

# A node that is down keeps its label, so that it doesn't switch to onenth with nobody watching.
# The body is a subshell, which keeps the trap out of the user's shell.
_migrate_node() (
  node=$1
  state=$(_node_state "$node") || return 1
  [[ $state == True/* ]] || return "$_NODE_DOWN"

  # Rehearse the rollback while kube-proxy is still running. That pulls the image, and proves that
  # the node has a way back.
  if [[ $state != */onenth ]] && ! { _hand_to_kube_proxy "$node" && _require_ready_agents; }; then
    [[ $state == */kube-proxy ]] || kubectl label node "$node" onenth.dev/proxy- >/dev/null
    _fail "$node: left on kube-proxy"
    return
  fi

  # An interruption undoes a switch, but not a second look at a node that has already switched.
  [[ $state == */onenth ]] || trap '_label "$node" kube-proxy; exit 1' HUP INT TERM
  _label "$node" onenth && wait_for_agent "$node" && return
  pod=$(pod_on "$node") && _last_output "$pod" >&2
  echo "$node: giving the node back to kube-proxy" >&2
  _hand_to_kube_proxy "$node" || _fail "$node: not back yet. Run 'roll_back $node'."
  return 1
)

# A node that the switch has killed is reported as down only after we have moved on to the next one.
_require_ready_agents() {
  local pods
  pods=$(_pods) || return
  pods=$(awk '$1 == "onenth" && $2 !~ /^(ready|terminating)$/ { printf " %s", $4 }' <<<"$pods")
  [[ -z $pods ]] || _fail "Repair or roll back the nodes of these unready agents first:$pods"
}

# Prefers a crashed container's termination message, because a restart leaves its log empty.
_last_output() {
  _system_kubectl get "$1" -o 'jsonpath={.status..terminated.message}' --request-timeout=5s \
    | tail -n 5 | grep . \
    || _system_kubectl logs "$1" --all-containers --ignore-errors --tail=5 --request-timeout=5s
}

# A node that is down gets the label too, so that it leaves a broken agent as soon as it returns.
_roll_back_node() {
  local node=$1 state pods
  state=$(_node_state "$node") || return 1
  if [[ $state != True/* ]]; then
    [[ -z $state ]] || _label "$node" kube-proxy || return 1
    return "$_NODE_DOWN"
  fi
  _hand_to_kube_proxy "$node" && return

  # If only the cleanup has failed, the node is better off with kube-proxy than with the agent.
  # Any label counts, because an interrupted attempt has already changed it.
  [[ $state == */?* && $(_node_state "$node") == True/* ]] && pods=$(_proxy_pods "$node") || return 1
  if [[ $pods != *'kube-proxy ready'* ]]; then
    echo "$node: kube-proxy hasn't started, so giving the node back to onenth" >&2
    _label "$node" onenth && wait_for_agent "$node"
  fi
  return 1
}

_hand_to_kube_proxy() {
  _label "$1" kube-proxy && _wait_for_pods "$1" kube-proxy onenth-rollback
}

# Usage: _label NODE PROXY. Retries, because the node may have no proxy until this succeeds.
_label() {
  local deadline=$((SECONDS + MIGRATION_CONTROL_PLANE_TIMEOUT))
  until kubectl label node "$1" "onenth.dev/proxy=$2" --overwrite >/dev/null; do
    ((SECONDS < deadline)) || return 1
    sleep 1
  done
}

# Prints a node's Ready status and proxy label, such as "True/onenth", or nothing if it's deleted.
_node_state() {
  kubectl get node "$1" --ignore-not-found -o \
    'jsonpath={.status.conditions[?(@.type=="Ready")].status}/{.metadata.labels.onenth\.dev/proxy}'
}

# Usage: _wait_for_pods NODE DAEMONSET..., with the DaemonSets in alphabetical order.
# Waits until the node has a ready pod of each, and no other proxy pods. Gives up early if one of
# them can't start or the node goes down, but not if kubectl fails. A pod's failure counts only once
# the pods before it are ready, so that a broken cleanup doesn't cut kube-proxy's startup short.
_wait_for_pods() {
  local node=$1 started=$SECONDS changed=$SECONDS expected state actual previous='' name
  shift
  expected=$(printf ', %s ready' "$@")
  expected=${expected#, }
  while true; do
    if state=$(_node_state "$node") && actual=$(_proxy_pods "$node"); then
      [[ $state == True/* ]] || _fail "$node: went down" || return
      [[ $actual == "$expected" ]] && return
      if [[ $actual != "$previous" ]]; then
        echo "$node: waiting ($actual)"
        previous=$actual changed=$SECONDS
      fi
      for name in "$@"; do
        if grep -qE "$name $_CANNOT_START" <<<"$actual"; then
          _fail "$node: the $name pod can't start"
          return
        elif [[ $actual != *"$name "* && $actual != *terminating* ]] \
          && ((SECONDS - changed > MIGRATION_CONTROL_PLANE_TIMEOUT)); then
          _fail "$node: no $name pod was scheduled. Check its node selector and the node's free capacity."
          return
        fi
        [[ $actual == *"$name ready"* ]] || break
      done
    fi
    ((SECONDS - started <= MIGRATION_TIMEOUT)) \
      || _fail "$node: expected '$expected' within $MIGRATION_TIMEOUT seconds" || return
    sleep 1
  done
}

# Prints the state of a node's proxy pods, such as "kube-proxy ready, onenth-rollback unready".
_proxy_pods() {
  local pods
  pods=$(_pods --field-selector "spec.nodeName=$1") || return
  sort <<<"$pods" | awk '
    $1 ~ /^(kube-proxy|onenth|onenth-rollback)$/ { list = list separator $1 " " $2; separator = ", " }
    END { print (list ? list : "no proxy pods") }'
}

# Prints "OWNER STATE IMAGE NAME" for each DaemonSet pod that matches the given kubectl options. The
# state is ready, unready, terminating, or the reason why a container can't start.
_pods() {
  local columns pods
  columns='OWNER:.metadata.ownerReferences[?(@.kind=="DaemonSet")].name'
  columns+=',READY:.status.conditions[?(@.type=="Ready")].status'
  columns+=',DELETED:.metadata.deletionTimestamp,REASONS:.status..state.*.reason'
  columns+=',IMAGE:.spec.containers[0].image,NAME:.metadata.name'
  pods=$(_system_kubectl get pods "$@" --no-headers -o "custom-columns=$columns") || return
  awk -v fatal="$_CANNOT_START" 'NF && $1 != "<none>" {
    state = $2 == "True" ? "ready" : match($4, fatal) ? substr($4, RSTART, RLENGTH) : "unready"
    print $1, ($3 == "<none>" ? state : "terminating"), $5, $6
  }' <<<"$pods"
}
