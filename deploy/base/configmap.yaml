# Environment variables for the agent and its init container (see docs/reference/configuration.md).
# Sysctls need no entries here, because the init container applies kube-proxy's values by default.
apiVersion: v1
kind: ConfigMap
metadata:
  name: onenth
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth
data:
  ONENTH_LOGGING_FORMAT: json
