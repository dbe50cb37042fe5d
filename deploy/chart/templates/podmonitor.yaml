{{- if and .Values.monitoring.enabled .Values.monitoring.podMonitor.enabled }}
{{- $values := .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: onenth
  namespace: {{ include "onenth.monitoringNamespace" . | quote }}
  {{- include "onenth.metadata" (dict "root" . "labels" .Values.monitoring.labels) | nindent 2 }}
spec:
  # Sets job="onenth", which the alerts and the dashboard select on.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth
  {{- if .Values.monitoring.namespace }}
  namespaceSelector:
    matchNames: [{{ include "onenth.namespace" . | quote }}]
  {{- end }}
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      {{- range $field, $value := pick $values "interval" "scrapeTimeout" "metricRelabelings" }}
      {{- with $value }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      relabelings:
        # Spell out the default action, or the API server would add it and Argo CD would show a diff.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_node_name]
          targetLabel: node
        {{- with $values.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
