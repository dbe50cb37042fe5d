{{- if include "onenth.migrating" . }}
{{- $selector := dict "app.kubernetes.io/name" "onenth-rollback" }}
{{- $nodes := dict "kubernetes.io/os" "linux" "onenth.dev/proxy" "kube-proxy" }}
# Removes onenth's rules from nodes that are rolled back to kube-proxy (docs/install/roll-back.md).
# The cleanup uses neither the agent's settings nor the API server, so it works even if a problem
# with either keeps the agent from starting. Like kubeadm's kube-proxy, it has no resource requests
# or limits, so it never has to preempt a pod and can't inherit a memory limit that is too low.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth-rollback
  namespace: {{ include "onenth.namespace" . | quote }}
  {{- include "onenth.metadata" (dict "root" . "labels" $selector) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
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
        {{- toYaml $nodes | nindent 8 }}
      affinity:
        {{- include "onenth.affinity" . | nindent 8 }}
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
            - --keep-kube-proxy
            - --kube-proxy-metrics-port={{ .Values.migration.kubeProxyMetricsPort }}
            # Keep waiting for kube-proxy to sync rather than fail, because the kubelet's restart
            # backoff would delay the cleanup.
            - --timeout=24h
          terminationMessagePolicy: FallbackToLogsOnError
          {{- with pick .Values "securityContext" }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          volumeMounts:
            - name: xtables-lock
              mountPath: /run/xtables.lock
            - name: lib-modules
              mountPath: /lib/modules
              readOnly: true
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
        - name: lib-modules
          hostPath:
            path: /lib/modules
            type: ""
{{- end }}
