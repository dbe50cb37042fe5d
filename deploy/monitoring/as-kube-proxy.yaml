# Scrapes onenth a second time as job="kube-proxy", which the kubernetes-mixin dashboard and alerts
# in kube-prometheus-stack expect (docs/monitor.md). Only their goroutine count stays empty. Set
# "release" to the name of the stack's Helm release.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: onenth-as-kube-proxy
  namespace: kube-system
  labels:
    release: kube-prometheus-stack
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: 30s
      relabelings:
        - action: replace
          targetLabel: job
          replacement: kube-proxy
      metricRelabelings:
        - action: keep
          sourceLabels: [__name__]
          regex: (kubeproxy|rest_client|process)_.+
