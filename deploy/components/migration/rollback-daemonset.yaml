# Removes onenth's rules from nodes that are rolled back to kube-proxy (docs/install/roll-back.md).
# The cleanup uses neither the agent's settings nor the API server, so it works even if a problem
# with either keeps the agent from starting. Like kubeadm's kube-proxy, it has no resource requests
# or limits, so it never has to preempt a pod and can't inherit a memory limit that is too low.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth-rollback
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth-rollback
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth-rollback
  template:
    metadata:
      labels:
        app.kubernetes.io/name: onenth-rollback
    spec:
      serviceAccountName: onenth
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 1
      nodeSelector:
        kubernetes.io/os: linux
        onenth.dev/proxy: kube-proxy
      # Skip virtual nodes, where the pod would stay Pending and block rollouts, and EKS Auto Mode
      # nodes, which have a built-in Service proxy.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate, auto]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
                  - {key: liqo.io/type, operator: NotIn, values: [virtual-node]}
                  - {key: node-role.kubernetes.io/virtual-node, operator: DoesNotExist}
      tolerations:
        - operator: Exists
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: cleanup
          image: onenth:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - cleanup
            - --keep-kube-proxy
            - --kube-proxy-metrics-port=10249
            # Keep waiting for kube-proxy to sync rather than fail, because the kubelet's restart
            # backoff would delay the cleanup.
            - --timeout=24h
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            runAsUser: 0
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, NET_RAW]
          volumeMounts:
            - name: xtables-lock
              mountPath: /run/xtables.lock
            - name: lib-modules
              mountPath: /lib/modules
              readOnly: true
      containers:
        # DaemonSet pods can't complete, so the pod reports success by becoming ready.
        - name: done
          image: onenth:0.1.0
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
        - name: lib-modules
          hostPath:
            path: /lib/modules
            type: ""
