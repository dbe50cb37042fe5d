{{- if not .Values.cleanup }}
{{- include "onenth.validateSettings" . }}
{{- include "onenth.validateKubeProxyConfig" . }}
{{- include "onenth.validateImage" . }}
{{- include "onenth.validateMigration" . }}
{{- include "onenth.validateObserve" . }}
{{- if and .Values.observe .Values.monitoring.enabled }}
{{- fail "monitoring.enabled can't be combined with observe, because idle pods serve no metrics: set one of them to false" }}
{{- end }}
{{- include "onenth.validatePodDetection" . }}
{{- $variables := dict }}
{{- range include "onenth.env" . | fromYamlArray }}{{ $_ := set $variables .name (.value | default "") }}{{ end }}
{{- $healthzPort := get $variables "ONENTH_HEALTHZ_BIND_ADDRESS" | include "onenth.port" | default 10256 }}
{{- $metricsPort := get $variables "ONENTH_METRICS_BIND_ADDRESS" | include "onenth.port" | default 10249 }}
{{- $defaultProxy := include "onenth.defaultProxy" . }}
{{- $selector := dict "app.kubernetes.io/name" "onenth" }}
{{- $component := dict "app.kubernetes.io/component" "service-proxy" }}
{{- /* deploy/migration.sh reads this label. */}}
{{- $labels := $defaultProxy | empty | ternary dict (dict "onenth.dev/default-proxy" $defaultProxy) }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth
  namespace: {{ include "onenth.namespace" . | quote }}
  {{- include "onenth.metadata" (dict "root" . "labels" (merge $labels $component)) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  {{- with .Values.updateStrategy }}
  updateStrategy:
    {{- eq .type "OnDelete" | ternary (pick . "type") . | toYaml | nindent 4 }}
  {{- end }}
  {{- with .Values.minReadySeconds }}
  minReadySeconds: {{ . }}
  {{- end }}
  revisionHistoryLimit: {{ .Values.revisionHistoryLimit }}
  template:
    metadata:
      labels:
        {{- /* Omit the chart version label, or every chart upgrade would restart the pods. */}}
        {{- $instance := dict "app.kubernetes.io/instance" .Release.Name }}
        {{- include "onenth.merged" (list $instance .Values.commonLabels .Values.podLabels $component $selector) | nindent 8 }}
      annotations:
        {{- $container := dict "kubectl.kubernetes.io/default-container" "onenth" }}
        {{- include "onenth.merged" (list $container .Values.podAnnotations) | nindent 8 }}
    spec:
      serviceAccountName: {{ .Values.serviceAccount.name | quote }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      hostNetwork: true
      # Use the node's resolver to look up the API server, because cluster DNS depends on onenth.
      dnsPolicy: Default
      enableServiceLinks: false
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 10
      {{- include "onenth.placement" . | nindent 6 }}
      {{- with .Values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: onenth
          image: {{ include "onenth.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            {{- include "onenth.env" . | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            {{- if (.Values.kubeProxyConfig).configMap }}
            - name: kube-proxy-config
              mountPath: /var/lib/kube-proxy
              readOnly: true
            {{- end }}
            - name: xtables-lock
              mountPath: /run/xtables.lock
            {{- if include "onenth.writesSysctls" . }}
            - name: node-net-sysctls
              mountPath: /host/proc/sys/net
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- if .Values.observe }}
          # Idle until SIGTERM, which a bare sleep would ignore as PID 1. The argument tells the
          # kubectl plugin that no agent runs here.
          command: [sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
          args: [observe]
          {{- else }}
          args: [run]
          ports:
            - name: healthz
              containerPort: {{ $healthzPort }}
              hostPort: {{ $healthzPort }}
              protocol: TCP
            {{- if .Values.monitoring.enabled }}
            - name: metrics
              containerPort: {{ $metricsPort }}
              hostPort: {{ $metricsPort }}
              protocol: TCP
            {{- end }}
          {{- with pick .Values "startupProbe" "livenessProbe" "readinessProbe" }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          {{- end }}
          {{- with pick .Values "securityContext" }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
      volumes:
        {{- with (.Values.kubeProxyConfig).configMap }}
        - name: kube-proxy-config
          configMap:
            name: {{ quote . }}
            # Listing the keys makes the kubelet report a missing one by name.
            items:
              {{- range list $.Values.kubeProxyConfig.configKey $.Values.kubeProxyConfig.kubeconfigKey | compact }}
              - key: {{ quote . }}
                path: {{ quote . }}
              {{- end }}
        {{- end }}
        # Share the host's lock file, to serialize writes with other iptables users on the node.
        - name: xtables-lock
          hostPath:
            path: /run/xtables.lock
            type: FileOrCreate
        {{- if include "onenth.writesSysctls" . }}
        # An unprivileged container's own /proc/sys is read-only.
        - name: node-net-sysctls
          hostPath:
            path: /proc/sys/net
            type: Directory
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
