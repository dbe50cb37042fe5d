# The base for all overlays. To configure the agent, add environment variables from
# docs/reference/configuration.md to the ConfigMap. Set ONENTH_API_SERVER to a URL that the nodes
# can reach directly, because the API server's cluster IP doesn't work until a Service proxy is
# running.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - rbac.yaml
  - configmap.yaml
  - daemonset.yaml
