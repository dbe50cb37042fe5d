# Lets overlays build on the plain manifest, because kustomize only loads files from a
# kustomization's own directory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - install.yaml
