# Removes onenth's rules from every node (see docs/install/upgrade-and-uninstall.md). Delete the
# onenth DaemonSet first: on a node where the agent is still running, the cleanup is retried until
# the agent is gone. Each pod becomes ready once its node is clean.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth-cleanup
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth-cleanup
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth-cleanup
  template:
    metadata:
      labels:
        app.kubernetes.io/name: onenth-cleanup
    spec:
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 1
      nodeSelector:
        kubernetes.io/os: linux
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
          args: [cleanup]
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
