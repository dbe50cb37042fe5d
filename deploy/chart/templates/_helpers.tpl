{{- /*
Helm deletes a null value along with its default, and a section whose keys are all commented out is
null. So the templates allow for a missing "migration" or "kubeProxyConfig", which are off by default.
The schema requires the chart's other sections.
*/ -}}

{{- define "onenth.namespace" -}}
{{ .Values.namespaceOverride | default .Release.Namespace }}
{{- end }}

{{- define "onenth.monitoringNamespace" -}}
{{ .Values.monitoring.namespace | default (include "onenth.namespace" .) }}
{{- end }}

{{- /*
Merge a list of dictionaries into one YAML mapping, with later values taking precedence. Simply
concatenating them could produce duplicate keys, which Flux rejects.
*/ -}}
{{- define "onenth.merged" -}}
{{- $merged := dict }}
{{- range compact . }}{{ $merged = mergeOverwrite $merged . }}{{ end }}
{{- toYaml $merged }}
{{- end }}

{{- /*
Sanitize a string for use as a label value. For example, Flux appends "+<digest>" to the chart
version, and "+" isn't allowed in labels.
*/ -}}
{{- define "onenth.labelValue" -}}
{{ regexReplaceAll "[^A-Za-z0-9._-]" . "_" | trunc 63 | trimAll "._-" }}
{{- end }}

{{- /*
Render an object's "labels" and "annotations" fields. Takes a dictionary with the top-level context
in "root", and optionally the object's own "labels" and "annotations".
*/ -}}
{{- define "onenth.metadata" -}}
{{- $standard := dict
  "app.kubernetes.io/name" "onenth"
  "app.kubernetes.io/instance" .root.Release.Name
  "app.kubernetes.io/version" (include "onenth.labelValue" .root.Chart.AppVersion)
  "app.kubernetes.io/managed-by" .root.Release.Service
  "helm.sh/chart" (include "onenth.labelValue" (printf "onenth-%s" .root.Chart.Version))
-}}
labels:
  {{- include "onenth.merged" (list $standard .root.Values.commonLabels .labels) | nindent 2 }}
{{- if or .root.Values.commonAnnotations .annotations }}
annotations:
  {{- include "onenth.merged" (list .root.Values.commonAnnotations .annotations) | nindent 2 }}
{{- end }}
{{- end }}

{{- /*
Match expressions that skip virtual nodes, where the pod would stay Pending and block rollouts, and
EKS Auto Mode nodes, which have a built-in Service proxy.
*/ -}}
{{- define "onenth.supportedNodes" -}}
- {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate, auto]}
- {key: type, operator: NotIn, values: [virtual-kubelet]}
- {key: liqo.io/type, operator: NotIn, values: [virtual-node]}
- {key: node-role.kubernetes.io/virtual-node, operator: DoesNotExist}
{{- end }}

{{- /*
The user's affinity, restricted to supported nodes. Node selector terms are ORed, so each one needs
the restriction. An empty term matches no node and has to stay empty. Takes a dictionary with the
top-level context in "root", and optionally more match expressions in "expressions".
*/ -}}
{{- define "onenth.affinity" -}}
{{- $supported := concat (include "onenth.supportedNodes" . | fromYamlArray) (.expressions | default list) }}
{{- $affinity := .root.Values.affinity | default dict | deepCopy }}
{{- $nodeAffinity := $affinity.nodeAffinity | default dict }}
{{- $required := $nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution | default dict }}
{{- range $required.nodeSelectorTerms }}
{{- if or .matchExpressions .matchFields }}
{{- $_ := set . "matchExpressions" (concat (.matchExpressions | default list) $supported) }}
{{- end }}
{{- else }}
{{- $_ := set $required "nodeSelectorTerms" (list (dict "matchExpressions" $supported)) }}
{{- end }}
{{- $_ := set $nodeAffinity "requiredDuringSchedulingIgnoredDuringExecution" $required }}
{{- set $affinity "nodeAffinity" $nodeAffinity | toYaml }}
{{- end }}

{{- /* The fields of the agent's pod spec that select its nodes. */ -}}
{{- define "onenth.placement" -}}
{{- $defaultProxy := include "onenth.defaultProxy" . -}}
nodeSelector:
  {{- $migrated := eq $defaultProxy "kube-proxy" | ternary (dict "onenth.dev/proxy" "onenth") dict }}
  {{- include "onenth.merged" (list (dict "kubernetes.io/os" "linux") .Values.nodeSelector $migrated) | nindent 2 }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
affinity:
  {{- $notRolledBack := fromYaml "{key: onenth.dev/proxy, operator: NotIn, values: [kube-proxy]}" }}
  {{- $expressions := eq $defaultProxy "onenth" | ternary (list $notRolledBack) list }}
  {{- include "onenth.affinity" (dict "root" . "expressions" $expressions) | nindent 2 }}
{{- end }}

{{- /* Non-empty if the user's values can keep the agent off a supported node. */ -}}
{{- define "onenth.skipsNodes" -}}
{{- $effects := list }}
{{- range .Values.tolerations }}
{{- if and (not .key) (not (hasKey . "tolerationSeconds")) }}{{ $effects = append $effects (.effect | default "any") }}{{ end }}
{{- end }}
{{- $toleratesAll := or (has "any" $effects) (and (has "NoSchedule" $effects) (has "NoExecute" $effects)) }}
{{- $selector := omit (.Values.nodeSelector | default dict) "kubernetes.io/os" }}
{{- $affinity := ((.Values.affinity).nodeAffinity).requiredDuringSchedulingIgnoredDuringExecution }}
{{- if or $selector $affinity (not $toleratesAll) }}true{{ end }}
{{- end }}

{{- define "onenth.image" -}}
{{- $problem := "image.repository is not set. If you installed a release, use that release's chart instead of a checkout's. Otherwise, set it to the image that you pushed" -}}
{{ required $problem .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- /*
Extract the port from an address such as 0.0.0.0:80 or [::]:80. Empty if there is none.
*/ -}}
{{- define "onenth.port" -}}
{{ regexFind `(^[^:]*|\]):[0-9]+$` . | splitList ":" | last }}
{{- end }}

{{- /*
Render a container's env list. The settings belong in the pod template rather than a ConfigMap, so
that a bad one can't reach the pods that a stalled rollout has spared. A variable that is also in
extraEnv is left out, because server-side apply rejects duplicate names.
*/ -}}
{{- define "onenth.env" -}}
{{- $overridden := list }}
{{- range .Values.extraEnv }}{{ $overridden = append $overridden .name }}{{ end }}
{{- $env := list }}
{{- if not (has "NODE_NAME" $overridden) }}
{{- $env = append $env (fromYaml "{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}") }}
{{- end }}
{{- range $name, $value := include "onenth.settings" . | fromYaml }}
{{- if not (has $name $overridden) }}{{ $env = append $env (dict "name" $name "value" $value) }}{{ end }}
{{- end }}
{{- concat $env (.Values.extraEnv | default list) | toYaml }}
{{- end }}

{{- /*
Non-empty in migration mode, where the onenth.dev/proxy label selects each node's proxy.
*/ -}}
{{- define "onenth.migrating" -}}
{{- if (.Values.migration).enabled }}
{{- if .Values.observe }}
{{- fail "migration.enabled can't be combined with observe, because migrated nodes would have no proxy: uninstall the release that is in observe mode, and install it without that value" }}
{{- end }}true
{{- end }}
{{- end }}

{{- /* The proxy for nodes without that label in migration mode, and otherwise empty. */ -}}
{{- define "onenth.defaultProxy" -}}
{{- if include "onenth.migrating" . }}{{ .Values.migration.defaultProxy | default "kube-proxy" }}{{ end }}
{{- end }}

{{- /* Non-empty if the pod may write the node's network sysctls. */ -}}
{{- define "onenth.writesSysctls" -}}
{{- if and .Values.sysctls.enabled (not .Values.observe) }}true{{ end }}
{{- end }}

{{- /*
Render the agent's environment variables as a YAML mapping. Entries in .Values.settings override
top-level values such as apiServer.
*/ -}}
{{- define "onenth.settings" -}}
{{- $settings := dict }}
{{- if (.Values.kubeProxyConfig).configMap }}
{{- $_ := set $settings "ONENTH_CONFIG" (print "/var/lib/kube-proxy/" .Values.kubeProxyConfig.configKey) }}
{{- with .Values.kubeProxyConfig.kubeconfigKey }}
{{- $_ := set $settings "ONENTH_KUBECONFIG" (print "/var/lib/kube-proxy/" .) }}
{{- end }}
{{- else }}
{{- /*
Environment variables would override kube-proxy's configuration file, so only set this default when
that file isn't used.
*/}}
{{- $_ := set $settings "ONENTH_LOGGING_FORMAT" "json" }}
{{- end }}
{{- if not (include "onenth.writesSysctls" .) }}
{{- $_ := set $settings "ONENTH_CONNTRACK_MAX_PER_CORE" "0" }}
{{- $_ := set $settings "ONENTH_CONNTRACK_TCP_TIMEOUT_CLOSE_WAIT" "0s" }}
{{- $_ := set $settings "ONENTH_CONNTRACK_TCP_TIMEOUT_ESTABLISHED" "0s" }}
{{- end }}
{{- with .Values.apiServer }}{{ $_ := set $settings "ONENTH_API_SERVER" . }}{{ end }}
{{- with .Values.clusterCIDR }}{{ if ne . "none" }}{{ $_ := set $settings "ONENTH_CLUSTER_CIDR" . }}{{ end }}{{ end }}
{{- with .Values.algorithm }}{{ $_ := set $settings "ONENTH_ALGORITHM" . }}{{ end }}
{{- with .Values.failover }}{{ $_ := set $settings "ONENTH_FAILOVER" . }}{{ end }}
{{- range $name, $value := .Values.settings }}
{{- /*
Use toJson because Helm parses numbers in a values file as floats, and toString would render a
million as 1e+06.
*/}}
{{- $_ := set $settings $name (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- /*
Default to bind addresses that the probes and Prometheus can reach, overriding kube-proxy's
configuration file.
*/}}
{{- if and (.Values.kubeProxyConfig).configMap (not $settings.ONENTH_HEALTHZ_BIND_ADDRESS) }}
{{- $_ := set $settings "ONENTH_HEALTHZ_BIND_ADDRESS" "0.0.0.0:10256" }}
{{- end }}
{{- if and .Values.monitoring.enabled (not $settings.ONENTH_METRICS_BIND_ADDRESS) }}
{{- $_ := set $settings "ONENTH_METRICS_BIND_ADDRESS" "0.0.0.0:10249" }}
{{- end }}
{{- /*
The chart can't see a proxy mode that is set in a configuration file. In that case, leave it to the
agent to check that the mode supports the algorithm.
*/}}
{{- $isModeFromFile := and $settings.ONENTH_CONFIG (not $settings.ONENTH_PROXY_MODE) }}
{{- $canHash := or $isModeFromFile (has (get $settings "ONENTH_PROXY_MODE") (list "nftables" "ipvs")) }}
{{- if and (eq (get $settings "ONENTH_ALGORITHM") "source-hash") (not $canHash) }}
{{- fail "algorithm source-hash is not supported in iptables mode: set settings.ONENTH_PROXY_MODE to nftables, or algorithm to random or round-robin" }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{- /*
Non-empty if nothing tells the agent how to recognize pods, and the user hasn't opted out with
clusterCIDR=none. A configuration file counts, whatever it contains.
*/ -}}
{{- define "onenth.lacksPodDetection" -}}
{{- $variables := dict }}
{{- range include "onenth.env" . | fromYamlArray }}{{ $_ := set $variables .name (or .value .valueFrom) }}{{ end }}
{{- $mode := $variables.ONENTH_DETECT_LOCAL_MODE | default "ClusterCIDR" | toString }}
{{- $isChosen := or .Values.clusterCIDR $variables.ONENTH_CLUSTER_CIDR $variables.ONENTH_CONFIG (ne $mode "ClusterCIDR") }}
{{- if not (or $isChosen .Values.observe) }}true{{ end }}
{{- end }}
