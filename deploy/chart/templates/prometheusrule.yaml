{{- if and .Values.monitoring.enabled .Values.monitoring.prometheusRule.enabled }}
{{- $values := .Values.monitoring.prometheusRule }}
{{- $spec := (.Files.Get "files/prometheusrule.yaml" | fromYaml).spec }}
{{- $unknown := $values.disabledAlerts | default list }}
{{- range $group := $spec.groups }}
  {{- $rules := list }}
  {{- range $rule := $group.rules }}
    {{- $unknown = without $unknown $rule.alert }}
    {{- if not (has $rule.alert $values.disabledAlerts) }}
      {{- $_ := mergeOverwrite $rule.labels ($values.alertLabels | default dict) }}
      {{- $rules = append $rules $rule }}
    {{- end }}
  {{- end }}
  {{- $_ := set $group "rules" $rules }}
{{- end }}
{{- with $unknown }}
{{- fail (printf "monitoring.prometheusRule.disabledAlerts has unknown alerts: %s. Use the names in docs/operate/runbooks.md" (join ", " .)) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: onenth
  namespace: {{ include "onenth.monitoringNamespace" . | quote }}
  {{- include "onenth.metadata" (dict "root" . "labels" .Values.monitoring.labels) | nindent 2 }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- end }}
