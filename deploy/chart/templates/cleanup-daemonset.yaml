{{- $isRollback := include "onenth.migrating" . }}
{{- if and .Values.cleanup (or $isRollback .Values.observe) }}
{{- fail "cleanup can't be combined with migration.enabled or observe, because kube-proxy is still installed: see \"Uninstall\" in docs/upgrade.md" }}
{{- end }}
{{- if or $isRollback .Values.cleanup }}
{{- $name := $isRollback | empty | ternary "onenth-cleanup" "onenth-rollback" }}
{{- $selector := dict "app.kubernetes.io/name" $name }}
{{- $nodes := $isRollback | empty | ternary .Values.nodeSelector (dict "onenth.dev/proxy" "kube-proxy") }}
# Removes onenth's rules from the nodes that its agent has left. Each pod becomes ready once its node
# is clean. The cleanup uses neither the agent's settings nor the API server, so it works even if a
# problem with either keeps the agent from starting. It has no resource requests or limits, so it
# never has to preempt a pod and can't inherit a memory limit that is too low.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ include "onenth.namespace" . | quote }}
  {{- include "onenth.metadata" (dict "root" . "labels" $selector) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  updateStrategy:
    # These pods serve no traffic, so a node that is down needn't hold up the others.
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels:
        {{- include "onenth.merged" (list .Values.commonLabels $selector) | nindent 8 }}
    spec:
      serviceAccountName: {{ .Values.serviceAccount.name | quote }}
      automountServiceAccountToken: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      hostNetwork: true
      dnsPolicy: Default
      enableServiceLinks: false
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 1
      nodeSelector:
        {{- include "onenth.merged" (list (dict "kubernetes.io/os" "linux") $nodes) | nindent 8 }}
      affinity:
        {{- include "onenth.affinity" (dict "root" .) | nindent 8 }}
      tolerations:
        - operator: Exists
      {{- with .Values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        - name: cleanup
          image: {{ include "onenth.image" . | quote }}
          imagePullPolicy: IfNotPresent
          args:
            - cleanup
            - --kube-proxy-metrics-port={{ (.Values.migration).kubeProxyMetricsPort | default 10249 }}
            {{- if $isRollback }}
            - --keep-kube-proxy
            # Keep waiting for kube-proxy to sync rather than fail, because the kubelet's restart
            # backoff would delay the cleanup.
            - --timeout=24h
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- with pick .Values "securityContext" }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          volumeMounts:
            - name: xtables-lock
              mountPath: /run/xtables.lock
      containers:
        # DaemonSet pods can't complete, so the pod reports success by becoming ready.
        - name: done
          image: {{ include "onenth.image" . | quote }}
          imagePullPolicy: IfNotPresent
          command: [sleep, infinity]
          securityContext:
            runAsUser: 65532
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - name: xtables-lock
          hostPath:
            path: /run/xtables.lock
            type: FileOrCreate
{{- end }}
