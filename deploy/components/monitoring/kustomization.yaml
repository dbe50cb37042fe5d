# Adds a PodMonitor and alerts for the Prometheus Operator, and a dashboard ConfigMap for Grafana's
# sidecar. docs/operate/runbooks.md has a runbook for each alert.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - podmonitor.yaml
  - prometheusrule.yaml
configMapGenerator:
  - name: onenth-dashboard
    namespace: kube-system
    files:
      - onenth.json=dashboard.json
    options:
      disableNameSuffixHash: true
      labels:
        app.kubernetes.io/name: onenth
        grafana_dashboard: "1"
patches:
  # By default /metrics listens on 127.0.0.1 only, which Prometheus cannot reach.
  - target:
      kind: ConfigMap
      name: onenth
    patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata:
        name: onenth
      data:
        ONENTH_METRICS_BIND_ADDRESS: 0.0.0.0:10249
  - target:
      kind: DaemonSet
      name: onenth
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: onenth
      spec:
        template:
          spec:
            containers:
              - name: onenth
                ports:
                  - name: metrics
                    containerPort: 10249
                    hostPort: 10249
                    protocol: TCP
