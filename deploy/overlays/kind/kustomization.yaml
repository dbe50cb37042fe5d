# Overlay for kind (docs/get-started/kind.md), assuming the default cluster name and pod CIDRs. If
# your cluster has another name, change the host in ONENTH_API_SERVER to <name>-control-plane.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata:
        name: onenth
        namespace: kube-system
      data:
        ONENTH_API_SERVER: https://kind-control-plane:6443
        ONENTH_CLUSTER_CIDR: 10.244.0.0/16,fd00:10:244::/56
        # Leave nf_conntrack_max alone, because kind nodes share it with the host. The other sysctls
        # are per node.
        ONENTH_CONNTRACK_MAX_PER_CORE: "0"
        # Uncomment to use nftables mode (docs/concepts/modes-and-algorithms.md):
        # ONENTH_PROXY_MODE: nftables
