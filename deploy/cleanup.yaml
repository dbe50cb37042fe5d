# Generated from deploy/chart by make install-yaml.
---
# Removes onenth's rules from the nodes that its agent has left. Each pod becomes ready once its node
# is clean. The cleanup uses neither the agent's settings nor the API server, so it works even if a
# problem with either keeps the agent from starting. It has no resource requests or limits, so it
# never has to preempt a pod and can't inherit a memory limit that is too low.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth-cleanup
  namespace: "kube-system"
  labels:
    app.kubernetes.io/instance: onenth
    app.kubernetes.io/name: onenth-cleanup
    app.kubernetes.io/version: 0.4.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth-cleanup
  updateStrategy:
    # These pods serve no traffic, so a node that is down needn't hold up the others.
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: onenth-cleanup
    spec:
      serviceAccountName: "default"
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: "system-node-critical"
      terminationGracePeriodSeconds: 1
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: eks.amazonaws.com/compute-type
                operator: NotIn
                values:
                - fargate
                - auto
              - key: type
                operator: NotIn
                values:
                - virtual-kubelet
              - key: liqo.io/type
                operator: NotIn
                values:
                - virtual-node
              - key: node-role.kubernetes.io/virtual-node
                operator: DoesNotExist
      tolerations:
        - operator: Exists
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: cleanup
          image: "onenth:0.4.0"
          imagePullPolicy: IfNotPresent
          args:
            - cleanup
            - --kube-proxy-metrics-port=10249
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              add:
              - NET_ADMIN
              - NET_RAW
              drop:
              - ALL
            privileged: false
            readOnlyRootFilesystem: true
            runAsUser: 0
          volumeMounts:
            - name: xtables-lock
              mountPath: /run/xtables.lock
      containers:
        # DaemonSet pods can't complete, so the pod reports success by becoming ready.
        - name: done
          image: "onenth:0.4.0"
          imagePullPolicy: IfNotPresent
          command: [sleep, infinity]
          securityContext:
            runAsUser: 65532
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - name: xtables-lock
          hostPath:
            path: /run/xtables.lock
            type: FileOrCreate
