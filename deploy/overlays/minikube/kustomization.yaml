# Overlay for minikube (docs/get-started.md), assuming the default pod CIDR.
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
                  - {name: ONENTH_API_SERVER, value: "https://control-plane.minikube.internal:8443"}
                  - {name: ONENTH_CLUSTER_CIDR, value: 10.244.0.0/16}
                  # Leave nf_conntrack_max alone, because containerized nodes share it with the host.
                  - {name: ONENTH_CONNTRACK_MAX_PER_CORE, value: "0"}
