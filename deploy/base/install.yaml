# Generated from deploy/chart by make install-yaml.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "onenth"
  namespace: "kube-system"
  labels:
    app.kubernetes.io/instance: onenth
    app.kubernetes.io/name: onenth
    app.kubernetes.io/version: 0.4.0
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: onenth
  labels:
    app.kubernetes.io/instance: onenth
    app.kubernetes.io/name: onenth
    app.kubernetes.io/version: 0.4.0
rules:
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # Only nftables mode reads ServiceCIDRs, and it also works without this permission.
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list, watch]
  # An Event about a Service goes in that Service's namespace.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: onenth
  labels:
    app.kubernetes.io/instance: onenth
    app.kubernetes.io/name: onenth
    app.kubernetes.io/version: 0.4.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: onenth
subjects:
  - kind: ServiceAccount
    name: "onenth"
    namespace: "kube-system"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: onenth
  namespace: "kube-system"
  labels:
    app.kubernetes.io/component: service-proxy
    app.kubernetes.io/instance: onenth
    app.kubernetes.io/name: onenth
    app.kubernetes.io/version: 0.4.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 10%
    type: RollingUpdate
  revisionHistoryLimit: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/component: service-proxy
        app.kubernetes.io/instance: onenth
        app.kubernetes.io/name: onenth
      annotations:
        kubectl.kubernetes.io/default-container: onenth
    spec:
      serviceAccountName: "onenth"
      hostNetwork: true
      # Use the node's resolver to look up the API server, because cluster DNS depends on onenth.
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: "system-node-critical"
      terminationGracePeriodSeconds: 10
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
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
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: onenth
          image: "onenth:0.4.0"
          imagePullPolicy: IfNotPresent
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: ONENTH_LOGGING_FORMAT
              value: json
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 100m
              memory: 96Mi
          volumeMounts:
            - name: xtables-lock
              mountPath: /run/xtables.lock
            - name: node-net-sysctls
              mountPath: /host/proc/sys/net
          args: [run]
          ports:
            - name: healthz
              containerPort: 10256
              hostPort: 10256
              protocol: TCP
          livenessProbe:
            failureThreshold: 90
            httpGet:
              host: 127.0.0.1
              path: /livez
              port: healthz
            periodSeconds: 10
            timeoutSeconds: 10
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              path: /readyz
              port: healthz
            periodSeconds: 5
            timeoutSeconds: 5
          startupProbe:
            failureThreshold: 450
            httpGet:
              host: 127.0.0.1
              path: /livez
              port: healthz
            periodSeconds: 2
            timeoutSeconds: 10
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
      volumes:
        # Share the host's lock file, to serialize writes with other iptables users on the node.
        - name: xtables-lock
          hostPath:
            path: /run/xtables.lock
            type: FileOrCreate
        # An unprivileged container's own /proc/sys is read-only.
        - name: node-net-sysctls
          hostPath:
            path: /proc/sys/net
            type: Directory
