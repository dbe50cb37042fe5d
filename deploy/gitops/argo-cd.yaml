# Lets Argo CD adopt a Helm release of onenth (docs/install.md). Replace "example" with the
# repository's owner, and copy all of your values here. A restricted project must allow ClusterRoles
# and ClusterRoleBindings.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: onenth, namespace: argocd}
spec:
  project: default
  destination: {name: in-cluster, namespace: kube-system}
  source:
    repoURL: ghcr.io/example/charts
    chart: onenth
    targetRevision: 0.4.0
    helm:
      valuesObject:
        apiServer: https://192.0.2.10:6443
        clusterCIDR: 10.244.0.0/16
