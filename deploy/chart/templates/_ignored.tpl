{{- /*
Render a line for NOTES.txt for each chart value that is overridden or disabled by another. These
values never reach the agent, so it can't warn about them itself.
*/ -}}
{{- define "onenth.ignoredValues" -}}
{{- $settings := include "onenth.settings" . | fromYaml }}
{{- $explicit := .Values.settings | default dict }}
{{- $extraEnv := dict }}
{{- range .Values.extraEnv }}{{ $_ := set $extraEnv .name (toString .value) }}{{ end }}

{{- $shortcuts := dict "apiServer" "ONENTH_API_SERVER" "clusterCIDR" "ONENTH_CLUSTER_CIDR" "algorithm" "ONENTH_ALGORITHM" "failover" "ONENTH_FAILOVER" }}
{{- range $key, $name := $shortcuts }}
{{- with get $.Values $key }}
{{- if ne . (dig $name (get $settings $name) $extraEnv) }}
  {{ $key }}: overridden by {{ $name }} in {{ hasKey $extraEnv $name | ternary "extraEnv" "settings" }}
{{- end }}
{{- end }}
{{- end }}

{{- range $name, $value := $settings }}
{{- if hasKey $explicit $name }}
{{- if ne $value (dig $name $value $extraEnv) }}
  settings.{{ $name }}: overridden by extraEnv
{{- else if eq "" (get $explicit $name | toString) }}
  settings.{{ $name }}: an empty value is treated as unset
{{- end }}
{{- end }}
{{- end }}

{{- if include "onenth.kubeProxyConfigMap" . }}
{{- $mounted := print "/var/lib/kube-proxy/" .Values.kubeProxyConfig.configKey }}
{{- if ne $mounted (dig "ONENTH_CONFIG" $settings.ONENTH_CONFIG $extraEnv) }}
  kubeProxyConfig.configKey: overridden by ONENTH_CONFIG
{{- end }}
{{- end }}

{{- range $key, $labels := pick .Values "commonLabels" "podLabels" }}
{{- range $label, $fixed := dict "app.kubernetes.io/name" "onenth" "app.kubernetes.io/component" "service-proxy" }}
{{- if ne $fixed (dig $label $fixed $labels) }}
  {{ $key }}: the pods always have the label {{ $label }}={{ $fixed }}
{{- end }}
{{- end }}
{{- end }}

{{- if and .Values.serviceAccount.annotations (not .Values.serviceAccount.create) }}
  serviceAccount.annotations: serviceAccount.create is false
{{- end }}
{{- if not .Values.monitoring.enabled }}
{{- range $key, $value := pick .Values.monitoring "labels" "namespace" }}
{{- if $value }}
  monitoring.{{ $key }}: monitoring.enabled is false
{{- end }}
{{- end }}
{{- end }}
{{- end }}
