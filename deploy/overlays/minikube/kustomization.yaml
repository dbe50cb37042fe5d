# Overlay for minikube (docs/get-started/minikube.md), assuming the default pod CIDR.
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
        ONENTH_API_SERVER: https://control-plane.minikube.internal:8443
        ONENTH_CLUSTER_CIDR: 10.244.0.0/16
        # Leave nf_conntrack_max alone, because containerized nodes share it with the host.
        ONENTH_CONNTRACK_MAX_PER_CORE: "0"
