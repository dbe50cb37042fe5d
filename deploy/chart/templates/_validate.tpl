{{- /*
Fail if kubeProxyConfig refers to a ConfigMap or key that the agent couldn't start with. The check
is skipped without a cluster ("helm template", Argo CD), and in a subchart, whose parent may create
the ConfigMap in the same release. In those cases the kubelet reports a missing name in a
FailedMount event.
*/ -}}
{{- define "onenth.validateKubeProxyConfig" -}}
{{- $name := (.Values.kubeProxyConfig).configMap }}
{{- $namespace := include "onenth.namespace" . }}
{{- if and $name .Chart.IsRoot }}
  {{- with lookup "v1" "ConfigMap" $namespace $name }}
    {{- include "onenth.validateKubeProxyFiles" (dict "root" $ "configMap" .) }}
  {{- else }}
    {{- /*
    Only fail if connected to a cluster. Offline, every lookup is empty, whereas a real API server
    returns a list object even if there are no ConfigMaps.
    */}}
    {{- if lookup "v1" "ConfigMap" $namespace "" }}
      {{- fail (printf "ConfigMap %q not found in namespace %q: copy kube-proxy's ConfigMap there, or correct kubeProxyConfig.configMap" $name $namespace) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- /*
Fail unless configKey holds a proxy configuration and kubeconfigKey a kubeconfig. Takes a dictionary
with the top-level context in "root" and the ConfigMap object in "configMap".
*/ -}}
{{- define "onenth.validateKubeProxyFiles" -}}
{{- $values := .root.Values.kubeProxyConfig }}
{{- $where := printf "ConfigMap %q in namespace %q" .configMap.metadata.name .configMap.metadata.namespace }}

{{- /* If a file isn't a YAML mapping, fromYaml returns a dictionary with only the key "Error". */}}
{{- $files := dict }}
{{- range $key, $text := .configMap.data }}{{ $_ := set $files $key (fromYaml $text) }}{{ end }}
{{- range $key, $text := .configMap.binaryData }}{{ $_ := set $files $key (b64dec $text | fromYaml) }}{{ end }}

{{- $usable := dict "configKey" list "kubeconfigKey" list }}
{{- range $key, $file := $files }}
  {{- if has $file.kind (list "KubeProxyConfiguration" "OnenthConfiguration") }}
    {{- $_ := set $usable "configKey" (append $usable.configKey $key) }}
  {{- else if $file.clusters }}
    {{- $_ := set $usable "kubeconfigKey" (append $usable.kubeconfigKey $key) }}
  {{- end }}
{{- end }}

{{- range $field, $content := dict "configKey" "KubeProxyConfiguration" "kubeconfigKey" "kubeconfig" }}
  {{- $key := get $values $field }}
  {{- $keys := get $usable $field }}
  {{- if and $key (not (has $key $keys)) }}
    {{- $problem := printf "has no key %q" $key }}
    {{- if hasKey $files $key }}
      {{- $problem = printf "has no %s in key %q" $content $key }}
      {{- with (get $files $key).Error }}{{ $problem = printf "%s (%s)" $problem . }}{{ end }}
    {{- end }}
    {{- $remedy := printf "set kubeProxyConfig.%s to one of %q" $field $keys }}
    {{- if not $keys }}
      {{- $remedy = printf "recreate it with kube-proxy's %s, which some clusters keep elsewhere (see \"Other distributions\" in docs/migrate.md)" $content }}
    {{- end }}
    {{- fail (printf "%s %s: %s" $where $problem $remedy) }}
  {{- end }}
{{- end }}

{{- /* Only the two keys are mounted, so the file can't refer to another one next to them. */}}
{{- $variables := include "onenth.settings" .root | fromYaml }}
{{- range .root.Values.extraEnv }}{{ $_ := set $variables .name true }}{{ end }}
{{- $kubeconfig := ((get $files $values.configKey).clientConnection).kubeconfig | default "" | toString }}
{{- if and (hasPrefix "/var/lib/kube-proxy/" $kubeconfig) (not $variables.ONENTH_KUBECONFIG) }}
  {{- fail (printf "%s refers to the kubeconfig %s, which wouldn't be mounted: include it in the ConfigMap and set kubeProxyConfig.kubeconfigKey, or remove clientConnection.kubeconfig" $where $kubeconfig) }}
{{- end }}
{{- end }}

{{- /*
Fail on an unknown ONENTH_* variable, or a value that isn't one of a setting's choices. Either would
stop the agent.
*/ -}}
{{- define "onenth.validateSettings" -}}
{{- $known := .Files.Get "settings.yaml" | fromYaml }}
{{- range include "onenth.env" . | fromYamlArray }}
  {{- if and (hasPrefix "ONENTH_" .name) (not (hasKey $known .name)) }}
    {{- fail (printf "unknown setting %s: check its spelling against docs/reference/configuration.md" .name) }}
  {{- end }}
  {{- $choices := get $known .name }}
  {{- $value := .value | default "" | toString }}
  {{- /* The kubelet expands references to other variables, such as $(MODE). */}}
  {{- if and $choices $value (not (contains "$(" $value)) (not (has $value $choices)) }}
    {{- fail (printf "invalid value %q for %s: use one of %s" $value .name (join ", " $choices)) }}
  {{- end }}
{{- end }}
{{- end }}

{{- /*
Fail if an upgrade changes the image's tag but not its digest. The container runtime ignores the tag
when there is a digest, so the nodes would keep running the old image under the new name.
*/ -}}
{{- define "onenth.validateImage" -}}
{{- if .Values.image.digest }}
  {{- $suffix := print "@" .Values.image.digest }}
  {{- $newTag := .Values.image.tag | default .Chart.AppVersion }}
  {{- $daemonSet := lookup "apps/v1" "DaemonSet" (include "onenth.namespace" .) "onenth" }}
  {{- range dig "spec" "template" "spec" "containers" list $daemonSet }}
    {{- $oldTag := trimSuffix $suffix .image | splitList ":" | last }}
    {{- if and (hasSuffix $suffix .image) (ne $oldTag $newTag) }}
      {{- fail (printf "the image tag changes from %s to %s, but image.digest still pins the old image: set image.digest to the new digest or to \"\", or keep image.tag=%s" $oldTag $newTag $oldTag) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- /*
Fail if the migration's values would leave unlabeled nodes, including new ones, without a proxy or
with two. The lookup of the namespace tells whether there is a cluster to ask.
*/ -}}
{{- define "onenth.validateMigration" -}}
{{- $defaultProxy := include "onenth.defaultProxy" . }}
{{- $hasCluster := lookup "v1" "Namespace" "" "kube-system" }}
{{- $kubeProxy := lookup "apps/v1" "DaemonSet" "kube-system" "kube-proxy" }}
{{- $agents := lookup "apps/v1" "DaemonSet" (include "onenth.namespace" .) "onenth" }}
{{- $oldDefault := dig "metadata" "labels" "onenth.dev/default-proxy" "" $agents }}
{{- $oldPlacement := pick (dig "spec" "template" "spec" dict $agents) "nodeSelector" "tolerations" "affinity" }}
{{- if eq $defaultProxy "onenth" }}
  {{- /* On the way back from a cluster without kube-proxy, the skipped nodes have no proxy to lose. */}}
  {{- $isUnchanged := and (eq $oldDefault "onenth") (eq (toJson $oldPlacement) (include "onenth.placement" . | fromYaml | toJson)) }}
  {{- if and (include "onenth.skipsNodes" .) (or $kubeProxy (not $hasCluster)) (not $isUnchanged) }}
    {{- fail "onenth can't be the default proxy while nodeSelector, affinity or tolerations keep it off some nodes, which would have no proxy: reset those values, or label new nodes as they register" }}
  {{- end }}
{{- else if not $defaultProxy }}
  {{- if and $kubeProxy (eq $oldDefault "kube-proxy") (not .Values.observe) }}
    {{- fail "without migration.enabled, the agent would compete with kube-proxy for unlabeled nodes: see \"Make onenth the default\" in docs/migrate.md" }}
  {{- end }}
{{- else if $hasCluster }}
  {{- if not $kubeProxy }}
    {{- fail "migration.enabled needs the DaemonSet kube-system/kube-proxy, which serves the unlabeled nodes: see \"If the cluster has no kube-proxy\" in docs/migrate.md" }}
  {{- end }}
  {{- if dig "spec" "template" "spec" "nodeSelector" "onenth.dev/proxy" "" $kubeProxy }}
    {{- fail "kube-proxy is parked, so unlabeled nodes would have no proxy: set migration.defaultProxy=onenth, or see \"Make onenth the default\" in docs/migrate.md" }}
  {{- end }}
  {{- include "onenth.validateAgentsAreLabeled" . }}
{{- end }}
{{- end }}

{{- /*
Fail if restricting the agent to labeled nodes would take it from a node that it serves. No cleanup
would run there, so its stale rules would override kube-proxy's.
*/ -}}
{{- define "onenth.validateAgentsAreLabeled" -}}
{{- $namespace := include "onenth.namespace" . }}
{{- $daemonSet := lookup "apps/v1" "DaemonSet" $namespace "onenth" }}
{{- if and $daemonSet (not (dig "spec" "template" "spec" "nodeSelector" "onenth.dev/proxy" "" $daemonSet)) }}
  {{- $unlabeled := dict }}
  {{- range (lookup "v1" "Node" "" "").items }}
    {{- $_ := set $unlabeled .metadata.name (not (dig "metadata" "labels" "onenth.dev/proxy" "" .)) }}
  {{- end }}
  {{- range $pod := (lookup "v1" "Pod" $namespace "").items }}
    {{- $isAgent := and (eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $pod) "onenth") (has "run" (first $pod.spec.containers).args) }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and $isAgent (eq .type "Ready") (eq .status "True") (get $unlabeled $pod.spec.nodeName) }}
        {{- fail (printf "node %s would lose its agent and keep stale rules: label it onenth.dev/proxy=onenth first, or set migration.defaultProxy=onenth" $pod.spec.nodeName) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- /*
Fail if observe mode would replace agents that serve some nodes, either now or in a later
"helm rollback", which runs no checks.
*/ -}}
{{- define "onenth.validateObserve" -}}
{{- $daemonSet := lookup "apps/v1" "DaemonSet" (include "onenth.namespace" .) "onenth" }}
{{- range dig "spec" "template" "spec" "containers" list $daemonSet }}
  {{- if and $.Values.observe (has "run" .args) (dig "status" "desiredNumberScheduled" 0 $daemonSet) }}
    {{- fail "observe would replace the running agents with idle pods, and leave their nodes without a proxy: the kubectl plugin already works with the agents" }}
  {{- else if and (not $.Values.observe) (has "observe" .args) }}
    {{- fail "onenth is installed in observe mode, and a Helm rollback to that revision would leave nodes without a proxy: uninstall the release first" }}
  {{- end }}
{{- end }}
{{- end }}

{{- /*
Fail if a first install doesn't say how to recognize pods. Without a cluster ("helm template",
Argo CD), every upgrade looks like an install, so the check is skipped. Adopting agents that are
already running counts as an upgrade too.
*/ -}}
{{- define "onenth.validatePodDetection" -}}
{{- if and .Release.IsInstall (include "onenth.lacksPodDetection" .) }}
  {{- $namespace := include "onenth.namespace" . }}
  {{- $hasCluster := lookup "apps/v1" "DaemonSet" $namespace "" }}
  {{- if and $hasCluster (not (lookup "apps/v1" "DaemonSet" $namespace "onenth")) }}
    {{- fail "clusterCIDR is not set, so the agent would take pods for external clients, and drop their connections to load balancers with externalTrafficPolicy: Local. Set clusterCIDR to the pod CIDR, or set kubeProxyConfig.configMap or settings.ONENTH_DETECT_LOCAL_MODE. To install without recognizing pods, set clusterCIDR=none" }}
  {{- end }}
{{- end }}
{{- end }}
