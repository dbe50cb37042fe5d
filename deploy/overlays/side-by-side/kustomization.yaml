# Runs onenth in read-only mode alongside kube-proxy. Every minute, onenth checks kube-proxy's rules
# against the cluster's Services, and reports the results in logs and metrics. It writes no rules
# and uses none of kube-proxy's ports.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
components:
  - ../../components/no-sysctls
patches:
  # The onenth.dev/observe annotations tell components to leave these addresses and ports alone.
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata:
        name: onenth
        namespace: kube-system
        annotations:
          onenth.dev/observe: enabled
      data:
        ONENTH_HEALTHZ_BIND_ADDRESS: 0.0.0.0:10266
        ONENTH_METRICS_BIND_ADDRESS: 0.0.0.0:10269
  - patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: onenth
        namespace: kube-system
        annotations:
          onenth.dev/observe: enabled
      spec:
        template:
          spec:
            containers:
              - name: onenth
                args: [verify, --watch]
                ports:
                  - containerPort: 10256
                    protocol: TCP
                    $patch: delete
                  - name: healthz
                    containerPort: 10266
                    hostPort: 10266
                    protocol: TCP
                  - name: metrics
                    containerPort: 10269
                    hostPort: 10269
                    protocol: TCP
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
