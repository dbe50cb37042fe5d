# Overlay for a kind cluster named "kind" with the default pod CIDRs (docs/get-started.md). For
# another name, change the host in ONENTH_API_SERVER to <name>-control-plane. If "make kind" created
# the cluster, apply your changes by running it again: it replaces that host itself.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: onenth, namespace: kube-system}
      spec:
        template:
          spec:
            containers:
              - name: onenth
                env:
                  - {name: ONENTH_API_SERVER, value: "https://kind-control-plane:6443"}
                  - {name: ONENTH_CLUSTER_CIDR, value: "10.244.0.0/16,fd00:10:244::/56"}
                  # Leave nf_conntrack_max alone, because kind nodes share it with the host.
                  - {name: ONENTH_CONNTRACK_MAX_PER_CORE, value: "0"}
                  # Uncomment to use nftables mode (docs/how-it-works.md):
                  # - {name: ONENTH_PROXY_MODE, value: nftables}
