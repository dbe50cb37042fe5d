# shellcheck shell=bash
# Shell functions for the guides in docs/install/. Load them into bash or zsh with:
#
#   source deploy/migration.sh
#
#   migrate NODE... | --all     switch nodes from kube-proxy to onenth, one at a time
#   roll_back NODE... | --all   switch them back
#   finish_rollout DAEMONSET    like "kubectl rollout status", but not blocked by nodes that are down
#   wait_for_agent NODE         wait until a node's agent is ready, and its only proxy
#   pod_on NODE [DAEMONSET]     print the name of a node's pod, by default the agent's
#
# A node is "down" if its Ready condition isn't True. All functions are safe to repeat. migrate and
# roll_back succeed only if every node has finished, so they can guard a later command with &&.

# How many seconds to wait for progress on a node that is up.
MIGRATION_TIMEOUT=${MIGRATION_TIMEOUT:-300}

# The nodes that onenth's DaemonSets can run on (docs/reference/compatibility.md).
_SUPPORTED_NODES='kubernetes.io/os=linux,eks.amazonaws.com/compute-type notin (fargate,auto)'
_SUPPORTED_NODES+=',type!=virtual-kubelet,liqo.io/type!=virtual-node'
_SUPPORTED_NODES+=',!node-role.kubernetes.io/virtual-node'
# The exit status of _migrate_node and _roll_back_node for a node that is down.
_NODE_DOWN=75

migrate() {
  local affinity
  _kubectl get daemonsets onenth onenth-rollback >/dev/null || return
  affinity=$(_kubectl get daemonset kube-proxy -o 'jsonpath={.spec.template.spec.affinity}') || return
  if [[ $affinity != *onenth.dev/proxy* ]]; then
    echo "kube-proxy would keep running next to onenth. Apply deploy/kube-proxy-patch.yaml," \
      "and make sure that no add-on manager reverts it." >&2
    return 1
  fi
  _switch_nodes migrate "$_SUPPORTED_NODES" "$@"
}

roll_back() {
  _kubectl get daemonsets kube-proxy onenth-rollback >/dev/null || return
  _switch_nodes roll_back "$_SUPPORTED_NODES,onenth.dev/proxy" "$@"
}

# The DaemonSet controller counts nodes that are down against maxUnavailable, so a single one can
# stall a rolling update. When that happens, replace the remaining pods here, one at a time.
finish_rollout() {
  local daemonset=${1:?usage: finish_rollout DAEMONSET} pending previous='' deadline outdated
  while true; do
    pending=$(_pending_updates "$daemonset") || return
    grep -qE '^(outdated|unready) ' <<<"$pending" || break

    if [[ $pending != "$previous" ]]; then
      echo "$daemonset: waiting (pods left: $(grep -vc '^down ' <<<"$pending"))"
      previous=$pending
      deadline=$((SECONDS + MIGRATION_TIMEOUT))
    elif grep -q '^down ' <<<"$pending" && ! grep -q '^unready ' <<<"$pending"; then
      outdated=$(awk '$1 == "outdated" { print $3; exit }' <<<"$pending")
      _kubectl delete pod "$outdated" --wait=false --ignore-not-found || return
    elif ((SECONDS > deadline)); then
      printf '%s\n' "$daemonset: no progress in $MIGRATION_TIMEOUT seconds. Check these pods:" "$pending" >&2
      return 1
    fi
    sleep 2
  done
  awk '$1 == "down" { print $2 ": down, will be updated when it returns" }' <<<"$pending"
  echo "$daemonset: rolled out"
}

wait_for_agent() {
  _wait_for_proxy_pods "${1:?usage: wait_for_agent NODE}" 'onenth ready'
}

# Unlike "kubectl logs daemonset/onenth", this can't pick a node that is down.
pod_on() {
  local node=${1:?usage: pod_on NODE [DAEMONSET]} daemonset=${2:-onenth} pods
  pods=$(_pods --field-selector "spec.nodeName=$node") || return
  awk -v owner="$daemonset" '$1 == owner { print "pod/" $4; exit }' <<<"$pods" | grep . && return
  echo "$node has no $daemonset pod" >&2
  return 1
}

_kubectl() {
  kubectl --namespace kube-system "$@"
}

# Usage: _switch_nodes migrate|roll_back SELECTOR NODE...|--all
# Skips nodes that are down. Stops if a node that is up fails, because the rest probably would too.
_switch_nodes() {
  local action=$1 selector=$2 nodes node result down=()
  shift 2
  case ${1-} in
    --all) nodes=$(kubectl get nodes --selector "$selector" -o name) || return ;;
    '') echo "usage: $action NODE... | --all" >&2 && return 1 ;;
    *) nodes=$(kubectl get nodes "$@" -o name) || return ;;
  esac

  # shellcheck disable=SC2013 # node names have no spaces
  for node in $(cut -d / -f 2 <<<"$nodes"); do
    result=0
    "_${action}_node" "$node" || result=$?
    if ((result == 0)); then
      echo "$node: done"
    elif ((result == _NODE_DOWN)); then
      down+=("$node")
    else
      echo "Stopped at $node. Fix it or roll it back, and repeat the command." >&2
      return 1
    fi
  done

  ((${#down[@]} == 0)) && return
  echo "Not finished. Keep both proxies installed until you have dealt with these nodes:" >&2
  for node in "${down[@]}"; do
    echo "  $node: run '$action $node' once it's Ready, or 'kubectl delete node $node' if it's gone for good" >&2
  done
  return 1
}

# A node that is down keeps its label, so that it doesn't switch to onenth with nobody watching.
_migrate_node() {
  _require_up "$1" || return
  kubectl label node "$1" onenth.dev/proxy=onenth --overwrite >/dev/null || return
  wait_for_agent "$1"
}

# A node that is down gets the label too, so that it leaves a broken agent as soon as it returns.
_roll_back_node() {
  if ! kubectl label node "$1" onenth.dev/proxy=kube-proxy --overwrite >/dev/null; then
    _require_up "$1" || return # the Node may have been deleted in the meantime
    return 1
  fi
  _wait_for_proxy_pods "$1" 'kube-proxy ready, onenth-rollback ready'
}

# Returns _NODE_DOWN if the node is down or has been deleted, and 1 if kubectl fails.
_require_up() {
  local ready
  ready=$(kubectl get node "$1" --ignore-not-found \
    -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}') || return 1
  [[ $ready == True ]] && return
  echo "$1: down"
  return "$_NODE_DOWN"
}

# Waits until a node's proxy pods are exactly the expected ones, or the node goes down.
_wait_for_proxy_pods() {
  local node=$1 expected=$2 deadline=$((SECONDS + MIGRATION_TIMEOUT)) pods actual previous=''
  while true; do
    _require_up "$node" || return
    pods=$(_pods --field-selector "spec.nodeName=$node") || return
    actual=$(sort <<<"$pods" | awk '
      $1 ~ /^(kube-proxy|onenth|onenth-rollback)$/ { list = list separator $1 " " $2; separator = ", " }
      END { print (list ? list : "no proxy pods") }')
    [[ $actual == "$expected" ]] && return

    [[ $actual == "$previous" ]] || echo "$node: waiting ($actual)"
    previous=$actual
    if ((SECONDS > deadline)); then
      echo "$node: expected '$expected' within $MIGRATION_TIMEOUT seconds, but found '$actual'" >&2
      return 1
    fi
    sleep 1
  done
}

# Prints "OWNER ready|unready|terminating NODE NAME REVISION" for each DaemonSet pod that matches
# the given kubectl options. The node comes from the affinity that the DaemonSet controller sets,
# which unlike spec.nodeName is there before the pod has been scheduled.
_pods() {
  local columns pods
  columns='OWNER:.metadata.ownerReferences[?(@.kind=="DaemonSet")].name'
  columns+=',READY:.status.conditions[?(@.type=="Ready")].status'
  columns+=',DELETED:.metadata.deletionTimestamp'
  columns+=',NODE:.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution'
  columns+='.nodeSelectorTerms[0].matchFields[0].values[0]'
  columns+=',NAME:.metadata.name,REVISION:.metadata.labels.controller-revision-hash'
  pods=$(_kubectl get pods "$@" --no-headers -o "custom-columns=$columns") || return
  awk 'NF && $1 != "<none>" {
    state = $3 != "<none>" ? "terminating" : $2 == "True" ? "ready" : "unready"
    print $1, state, $4, $5, $6
  }' <<<"$pods"
}

# Prints "down|unready|outdated NODE POD" for each pod that keeps a rollout from being complete.
_pending_updates() {
  local daemonset=$1 template fields generation observed desired selector revision nodes pods
  # shellcheck disable=SC2016 # these are Go template variables
  template='{{range $key, $value := .spec.selector.matchLabels}}{{$key}}={{$value}},{{end}}'
  template+=' {{.metadata.generation}} {{.status.desiredNumberScheduled}} {{.status.observedGeneration}}'
  fields=$(_kubectl get daemonset "$daemonset" -o "go-template=$template") || return
  read -r selector generation desired observed <<<"$fields"
  if [[ $observed != "$generation" ]]; then
    echo "unready (the DaemonSet controller hasn't seen the change yet)"
    return
  fi

  revision=$(_kubectl get controllerrevisions --sort-by .revision -o \
    "jsonpath={.items[?(@.metadata.ownerReferences[0].name=='$daemonset')].metadata.labels.controller-revision-hash}") || return
  nodes=$(kubectl get nodes -o \
    'jsonpath={range .items[*]}node {.status.conditions[?(@.type=="Ready")].status} {.metadata.name}{"\n"}{end}') || return
  pods=$(_pods --selector "${selector%,}") || return
  printf '%s\n' "$nodes" "$pods" | awk -v owner="$daemonset" -v latest="${revision##* }" -v desired="$desired" '
    $1 == "node" { is_up[$3] = ($2 == "True") }
    $1 == owner {
      if (!seen[$3]++) count++
      if (!is_up[$3]) print "down", $3, $4
      else if ($2 != "ready") print "unready", $3, $4
      else if ($5 != latest) print "outdated", $3, $4
    }
    END { if (count < desired) print "unready (a pod has yet to be created)" }'
}
