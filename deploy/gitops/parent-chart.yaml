# Makes onenth a dependency of your own chart (docs/install.md). Replace "example" with the
# repository's owner. This goes in Chart.yaml:
dependencies:
  - name: onenth
    version: 0.4.0
    repository: oci://ghcr.io/example/charts
    condition: onenth.enabled
---
# This goes in values.yaml. onenth's chart ignores "global" values, so to use an image mirror, set
# onenth.image.repository and onenth.imagePullSecrets.
onenth:
  enabled: true
  namespaceOverride: kube-system
  apiServer: https://192.0.2.10:6443
  clusterCIDR: 10.244.0.0/16
