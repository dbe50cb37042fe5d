# Lets Flux adopt a Helm release of onenth (docs/install.md). Replace "example" with the repository's
# owner, and copy all of your values here. Don't let Flux remediate failures by uninstalling: one
# stalled node would cost all nodes their agent.
apiVersion: source.toolkit.fluxcd.io/v1
kind: OCIRepository
metadata: {name: onenth, namespace: kube-system}
spec:
  interval: 1h
  url: oci://ghcr.io/example/charts/onenth
  ref: {tag: 0.4.0}
---
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata: {name: onenth, namespace: kube-system}
spec:
  interval: 1h
  chartRef: {kind: OCIRepository, name: onenth}
  values:
    apiServer: https://192.0.2.10:6443
    clusterCIDR: 10.244.0.0/16
