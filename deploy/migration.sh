# shellcheck shell=bash
# Shell functions for docs/migrate.md and docs/upgrade.md. Load them into bash or zsh with:
#
#   source deploy/migration.sh
#
#   close_unused                allow external IPs and node ports on 127.0.0.1 only if they're in use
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
# Whether to assume that node ports on 127.0.0.1 are in use where that can't be read: true or false.
MIGRATION_ASSUME_LOCALHOST=${MIGRATION_ASSUME_LOCALHOST:-}

# The nodes that onenth's DaemonSets can run on (docs/compatibility.md).
_SUPPORTED_NODES='kubernetes.io/os=linux,eks.amazonaws.com/compute-type notin (fargate,auto)'
_SUPPORTED_NODES+=',type!=virtual-kubelet,liqo.io/type!=virtual-node'
_SUPPORTED_NODES+=',!node-role.kubernetes.io/virtual-node'
# Matches the reasons with which the kubelet reports a container that can't start or has crashed.
_CANNOT_START='[A-Za-z]*(Err|BackOff|Invalid|OOMKilled)[A-Za-z]*'
# The exit status of _migrate_node and _roll_back_node for a node that was already down.
_NODE_DOWN=75
# The expression in kube-proxy-patch.yaml, as kubectl prints it.
_NOT_ONENTH='{"key":"onenth.dev/proxy","operator":"NotIn","values":["onenth"]}'
_REQUIRED=requiredDuringSchedulingIgnoredDuringExecution
# The limits on a Service's source ranges times its ports, and on those of one IP family.
_MAX_SOURCE_RANGES=50000
_MAX_FAMILY_SOURCE_RANGES=20000

close_unused() {
  local config services ips localhost values=()
  config=$(_system_kubectl get configmap onenth-kube-proxy -o 'jsonpath={.data.*}') || return
  config=$(tr -d "\"' " <<<"$config" | grep -v '^#')

  # Chart values override the configuration, so set none where that is already restrictive.
  if [[ $config != *AllowServiceExternalIPs:false* && $config != *allowedExternalIPs:* ]]; then
    services=$(_services '{{if .spec.externalIPs}}{{.metadata.namespace}}/{{.metadata.name}}
      {{- range .spec.externalIPs}} {{.}}{{end}}{{"\n"}}{{end}}') || return
    printf 'Allowing these external IPs:\n%s\n' "${services:-none}"
    ips=$(awk '{ for (i = 2; i <= NF; i++) print $i }' <<<"$services" | sort -u | paste -sd , -)
    values+=(--set-literal "settings.ONENTH_ALLOWED_EXTERNAL_IPS=${ips:-none}")
  fi
  if _has_unserved_loopback_cidr "$config"; then
    localhost='closed, although kube-proxy 1.38 serves the loopback CIDR in nodePortAddresses.'
    localhost+=" If they're in use, add localhost to that list."
  elif grep -qE '(^|[{,])(mode:(ipvs|nftables)|localhostNodePorts:false)' <<<"$config"; then
    localhost='as configured'
  elif localhost=$(_is_localhost_used "$config"); then
    values+=(--set "settings.ONENTH_IPTABLES_LOCALHOST_NODEPORTS=$localhost")
  fi

  helm upgrade onenth deploy/chart --namespace kube-system --reset-then-reuse-values "${values[@]}" >/dev/null \
    && [[ -n $localhost ]] && echo "Node ports on 127.0.0.1: $localhost"
}

patch_kube_proxy() {
  local default patch
  default=$(_default_proxy) || return
  if [[ $default == onenth ]]; then
    _delete_dangerous_revisions && _set_kube_proxy_selector kube-proxy || return
  fi
  patch=$(_kube_proxy_patch) \
    && _system_kubectl patch daemonset kube-proxy -p "$patch" \
    && _set_kubeadm_proxy_disabled true
}

unpatch_kube_proxy() {
  local agents patch
  agents=$(_system_kubectl get daemonsets -l onenth.dev/default-proxy=onenth -o name) || return
  [[ -z $agents ]] || _fail "Make kube-proxy the default for new nodes first." || return
  _set_kube_proxy_selector null \
    && patch=$(_kube_proxy_unpatch) \
    && _system_kubectl patch daemonset kube-proxy -p "$patch" \
    && _set_kubeadm_proxy_disabled null
}

unpark_kube_proxy() {
  _label_default_nodes && _set_kube_proxy_selector null
}

migrate() {
  local affinity stricter
  affinity=$(_system_kubectl get daemonset kube-proxy -o 'jsonpath={.spec.template.spec.affinity}') || return
  [[ $affinity == *onenth.dev/proxy* ]] \
    || _fail "Run patch_kube_proxy first, and make sure that no add-on manager reverts it." || return
  stricter=$(_stricter_services) || return
  if [[ -n $stricter ]]; then
    echo "onenth denies clients of these Services that kube-proxy admits (docs/differences.md):"
    echo "$stricter"
    echo "Continuing in $MIGRATION_PAUSE seconds. To change their source ranges first, press Ctrl-C."
    sleep "$MIGRATION_PAUSE" || return
  fi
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

# Prints a Go template for each Service that a Service proxy handles.
_services() {
  kubectl get services --all-namespaces --selector '!service.kubernetes.io/service-proxy-name' -o \
    "go-template={{range .items}}{{if .spec.clusterIP}}{{if ne .spec.clusterIP \"None\"}}$1{{end}}{{end}}{{end}}"
}

# Usage: _has_unserved_loopback_cidr CONFIG, without spaces or quotes. Succeeds if it depends on
# kube-proxy's version whether that configuration opens node ports on 127.0.0.1.
_has_unserved_loopback_cidr() {
  grep -qE '(^|[{,])mode:nftables' <<<"$1" \
    && grep -qE '(^-|[[,])127(\.[0-9]+){3}/' <<<"$1" \
    && ! grep -qE 'KubeProxyNFTablesLocalhostNodePorts:|(^-|[[,])localhost($|[],#])' <<<"$1"
}

# Usage: _is_localhost_used CONFIG, without spaces or quotes. Prints whether any node has accepted a
# packet for a node port on 127.0.0.1 since it booted. Fails if that can't be told.
_is_localhost_used() {
  local node_ports pods pod port count unread=''
  node_ports=$(_services '{{range .spec.ports}}{{with .nodePort}}{{.}}{{end}}{{end}}') && pods=$(_pods) || return
  [[ -n $node_ports ]] || { echo false && return; }
  port=$(sed -nE 's/.*metricsBindAddress:(\[[^]]*\]|[0-9.]*):([0-9]+).*/\2/p' <<<"$1")
  pods=$(awk '$1 == "kube-proxy" || $1 == "onenth" { print $4 }' <<<"$pods")
  [[ -n $pods ]] || unread=' any pod'

  # shellcheck disable=SC2116 # zsh splits the output of a command, but not a variable
  for pod in $(echo "$pods"); do
    count=$(_metrics "$pod" "${port:-10249}" \
      | awk '$1 == "kubeproxy_iptables_localhost_nodeports_accepted_packets_total" { print $2 }')
    case $count in
      0 | 0.0) ;; # as kube-proxy and onenth print it
      '') unread+=" $pod" ;;
      *) echo true && return ;;
    esac
  done
  case ${unread:+unread}/$MIGRATION_ASSUME_LOCALHOST in
    /*) echo false ;;
    */true | */false) echo "$MIGRATION_ASSUME_LOCALHOST" ;;
    *) _fail "Can't tell whether node ports on 127.0.0.1 are in use: no packet counter from$unread." \
      "If clients such as a container runtime use them, set MIGRATION_ASSUME_LOCALHOST=true," \
      "otherwise false, and repeat the command." ;;
  esac
}

# Usage: _metrics POD PORT. Prints nothing if they can't be read. This takes a port-forward, because
# kube-proxy serves them only on loopback, and its image has no HTTP client.
_metrics() {
  local pid line
  sh -c 'echo $$ && exec kubectl "$@"' sh --namespace kube-system port-forward --address 127.0.0.1 "pod/$1" ":$2" | {
    read -r pid
    # "Forwarding from 127.0.0.1:PORT -> ..."
    read -r -t "$MIGRATION_CONTROL_PLANE_TIMEOUT" line \
      && curl --silent --show-error --noproxy '*' --max-time "$MIGRATION_CONTROL_PLANE_TIMEOUT" \
        "http://$(cut -d ' ' -f 3 <<<"$line")/metrics"
    kill "$pid" 2>/dev/null
  }
}

# Prints each Service whose source ranges onenth applies more strictly than kube-proxy, and why.
# This follows agent/proxy/state/external_addresses.py.
_stricter_services() {
  local node_ips services
  node_ips=$(kubectl get nodes -o 'jsonpath={.items[*].status.addresses[*].address}') || return
  # One line per Service, with tabs between the fields. Annotations can hold anything, so quote them.
  services=$(_services '{{.metadata.namespace}}/{{.metadata.name}}
    {{- "\t"}}{{range .spec.loadBalancerSourceRanges}}{{printf "%q" .}}{{end}}
    {{- "\t"}}{{with .metadata.annotations}}{{with index . "service.beta.kubernetes.io/load-balancer-source-ranges"}}{{printf "%q" .}}{{end}}{{end}}
    {{- "\t"}}{{with .metadata.annotations}}{{with index . "service.beta.kubernetes.io/azure-allowed-service-tags"}}{{printf "%q" .}}{{end}}{{end}}
    {{- "\t"}}{{range .status.loadBalancer.ingress}}{{if .ip}}{{.ip}}={{or .ipMode "VIP"}} {{end}}{{end}}
    {{- "\t"}}{{range .spec.externalIPs}}{{.}} {{end}}
    {{- "\t"}}{{range .spec.clusterIPs}}{{.}} {{end}}
    {{- "\t"}}{{with .spec.loadBalancerIP}}{{printf "%q" .}}{{end}}
    {{- "\t"}}{{len .spec.ports}}{{"\n"}}') || return

  printf '%s\n' "$node_ips" "$services" | awk -F '\t' -v limit="$_MAX_SOURCE_RANGES" -v family_limit="$_MAX_FAMILY_SOURCE_RANGES" '
    function words(text, result) { gsub(/\\[nrt]|[",]/, " ", text); return split(text, result, " ") }
    function family(address) { return address ~ /:/ ? "IPv6" : "IPv4" }
    function has(list, ip) { return index(" " tolower(list) " ", " " tolower(ip) " ") }
    function report(reason) { if (!seen[$1, reason]++) print "  " $1 ": " reason }
    function is_restricted(ip) { return families[family(ip)] && !is_open[family(ip)] }

    NR == 1 { node_ips = $0; next }
    {
      is_annotation = $2 == ""
      if (is_annotation && words($4, list)) next
      if (!(total = words(is_annotation ? $3 : $2, list))) next
      split("", count); split("", is_open); split("", families)
      for (i = 1; i <= total; i++) {
        count[family(list[i])]++
        if (list[i] ~ /\/0$/) is_open[family(list[i])] = 1
      }
      ports = $9 * (n = words($7, list))
      for (i = 1; i <= n; i++) families[family(list[i])] = 1

      n = words($5, list)
      for (i = 1; i <= n; i++) {
        split(list[i], ingress, "=")
        if (!is_restricted(ip = ingress[1]) || has($7, ip)) continue
        if (has($6, ip)) report("the ranges also apply to its external IP " ip)
        if (ingress[2] != "VIP") continue
        if (is_annotation) report("the load-balancer-source-ranges annotation applies")
        if (!count[family(ip)]) report("it has no " family(ip) " range, which denies all " family(ip) " clients")
        if (has(node_ips, ip)) report("the ranges also apply to the node IP " ip)
        if (count[family(ip)] * ports > limit || count[family(ip)] > family_limit || total > limit)
          report("it has too many ranges (docs/limits.md)")
      }
      if (words($8, list) && is_restricted(ip = list[1]) && has($6, ip) && !index(" " $5, " " ip "="))
        report("its external IP " ip " is not served until the load balancer has it")
    }'
}

# Prints kube-proxy-patch.yaml, adapted to keep kube-proxy's own node affinity and readiness probe.
# The first time, it also saves in an annotation the patch that restores the container.
_kube_proxy_patch() {
  local affinity terms ports probe undo edits pod=/spec/template/spec
  _read_kube_proxy || return
  if [[ -z $undo ]]; then
    # shellcheck disable=SC2016 # "$patch" is a directive for the API server
    [[ -z $ports ]] || ports=${ports%]}',{"$patch":"replace"}]'
    undo="name: kube-proxy, ports: ${ports:-null}"
    [[ -n $probe ]] || undo+=', readinessProbe: null'
  fi
  edits="{op: add, path: /metadata/annotations, value: {onenth.dev/unpatch: '$undo'}}"
  [[ -z $probe || $undo == *readinessProbe* ]] || edits+=", {op: remove, path: $pod/containers/0/readinessProbe}"

  # A node has to match only one of the terms, so each needs the expression.
  if [[ -n $terms ]]; then
    terms=$(sed -e "s|{\"matchExpressions\":\[|&$_NOT_ONENTH,|g" \
      -e "s|{\"matchFields\"|{\"matchExpressions\":[$_NOT_ONENTH],\"matchFields\"|g" <<<"$terms")
    edits+=", {op: replace, path: $pod/affinity/nodeAffinity/$_REQUIRED/nodeSelectorTerms, value: $terms}"
  fi
  kubectl patch --local -f deploy/kube-proxy-patch.yaml --type json -p "[$edits]" -o json
}

# Prints the patch that undoes _kube_proxy_patch. Without the annotation, the container stays as is.
_kube_proxy_unpatch() {
  local affinity terms ports probe undo
  _read_kube_proxy || return
  if [[ -n $terms ]]; then
    affinity="{nodeAffinity: {$_REQUIRED: {nodeSelectorTerms: $terms}}}"
  elif [[ $affinity == *'"nodeAffinity":{"preferred'* ]]; then
    affinity="{nodeAffinity: {$_REQUIRED: null}}"
  elif [[ $affinity == *'"pod'*'Affinity":'* ]]; then
    affinity='{nodeAffinity: null}'
  else
    affinity=null
  fi
  echo 'metadata: {annotations: {onenth.dev/unpatch: null}}'
  echo "spec: {template: {spec: {affinity: $affinity, containers: [{${undo:-name: kube-proxy}}]}}}"
}

# Sets the caller's variables affinity, terms, ports, probe and undo, each to one line or to nothing.
# "terms" has the required node affinity's terms as JSON, without onenth's expression.
_read_kube_proxy() {
  local fields field template='' ours=${_NOT_ONENTH/\[/.}
  local pod=.spec.template.spec container='containers[?(@.name=="kube-proxy")]'
  for field in "$pod.affinity" "$pod.affinity.nodeAffinity.$_REQUIRED.nodeSelectorTerms" \
    "$pod.$container.ports" "$pod.$container.readinessProbe" '.metadata.annotations.onenth\.dev/unpatch'; do
    template+="{$field}"'{"\n"}'
  done
  fields=$(_system_kubectl get daemonset kube-proxy -o "jsonpath=${template}end") || return
  { read -r affinity && read -r terms && read -r ports && read -r probe && read -r undo; } <<<"$fields"
  terms=$(sed -e "s|$ours,||g" -e "s|,$ours||g" -e "s|\"matchExpressions\":\[$ours],||g" \
    -e "s|^\[{\"matchExpressions\":\[$ours]}]\$||" <<<"$terms")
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
