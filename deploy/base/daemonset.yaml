apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth
    app.kubernetes.io/component: service-proxy
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # A node's rules stay in place while its pod is replaced, so traffic keeps flowing. This only
      # limits how many nodes can be behind on Service changes at a time.
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        app.kubernetes.io/name: onenth
        app.kubernetes.io/component: service-proxy
      annotations:
        kubectl.kubernetes.io/default-container: onenth
    spec:
      serviceAccountName: onenth
      hostNetwork: true
      # Use the node's resolver to look up the API server, because cluster DNS depends on onenth.
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 10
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
        # Setting sysctls requires a privileged container. Doing it here keeps the agent itself
        # unprivileged.
        - name: init
          image: onenth:0.1.0
          imagePullPolicy: IfNotPresent
          args: [init]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          envFrom:
            - configMapRef:
                name: onenth
          # If the namespace has a ResourceQuota, even init containers must specify requests.
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            # These mounts let init add the iptables rule that keeps other hosts from reaching
            # 127.0.0.1 while route_localnet is enabled.
            - name: xtables-lock
              mountPath: /run/xtables.lock
            - name: lib-modules
              mountPath: /lib/modules
              readOnly: true
      containers:
        - name: onenth
          image: onenth:0.1.0
          imagePullPolicy: IfNotPresent
          args: [run]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          envFrom:
            - configMapRef:
                name: onenth
          ports:
            - name: healthz
              containerPort: 10256
              hostPort: 10256
              protocol: TCP
          # The startup and liveness probes tolerate 15 minutes of failures, because restarting the
          # agent on a CPU-starved node would only add to the load.
          startupProbe:
            httpGet: {host: 127.0.0.1, port: healthz, path: /livez}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 450
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: healthz, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 90
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: healthz, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              # Enough for about 1,000 Services. For larger clusters, see docs/install/sizing.md.
              cpu: 100m
              memory: 128Mi
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            # The agent runs as root with only two capabilities: NET_ADMIN to program rules, and
            # NET_RAW for the raw sockets used by iptables-legacy and by endpoint failover.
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
      volumes:
        # Share the host's lock file, to serialize writes with other iptables users on the node.
        - name: xtables-lock
          hostPath:
            path: /run/xtables.lock
            type: FileOrCreate
        - name: lib-modules
          hostPath:
            path: /lib/modules
            type: ""
