# Runs an idle pod alongside kube-proxy, in which the kubectl plugin can inspect kube-proxy's rules.
# It writes no rules and opens no ports.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
components:
  - ../../components/no-sysctls
patches:
  - patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: onenth
        namespace: kube-system
      spec:
        template:
          spec:
            containers:
              - name: onenth
                # Idle until SIGTERM, which a bare sleep would ignore as PID 1. The argument tells
                # the kubectl plugin that no agent runs here.
                command: [sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
                args: [observe]
                ports: null
                startupProbe: null
                livenessProbe: null
                readinessProbe: null
  # onenth records no Events in this mode, so remove the permission to create them.
  - patch: |
      apiVersion: rbac.authorization.k8s.io/v1
      kind: Role
      metadata:
        name: onenth-events
        namespace: default
      $patch: delete
  - patch: |
      apiVersion: rbac.authorization.k8s.io/v1
      kind: RoleBinding
      metadata:
        name: onenth-events
        namespace: default
      $patch: delete
