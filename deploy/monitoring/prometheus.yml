# Add this to the configuration of a Prometheus without the Operator (docs/monitor.md). It needs
# permission to list and watch pods in kube-system. Keep the job's name, because the alerts and the
# dashboard depend on it.
#
# If Prometheus runs outside the cluster, add kubeconfig_file next to role. If it rejects
# kubernetes_sd_configs, as Debian 12's build does, replace the discovery and relabeling with
# static_configs, and give each target a "node" label.
rule_files:
  - onenth-rules.yaml
scrape_configs:
  - job_name: onenth
    kubernetes_sd_configs:
      - role: pod
        namespaces:
          names: [kube-system]
    relabel_configs:
      - action: keep
        source_labels:
          - __meta_kubernetes_pod_label_app_kubernetes_io_name
          - __meta_kubernetes_pod_container_port_name
        regex: onenth;healthz
      - source_labels: [__address__]
        regex: (.+):\d+
        replacement: $1:10249
        target_label: __address__
      - source_labels: [__meta_kubernetes_pod_node_name]
        target_label: node
      # Without this label, OnenthRestarting would count each rollout as a restart.
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
