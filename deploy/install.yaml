# Rendered from deploy/base by make install-yaml: do not edit.
# Before use, set ONENTH_API_SERVER in the ConfigMap and the image (docs/install/new-cluster.md).
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/name: onenth
  name: onenth
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/name: onenth
  name: onenth-events
  namespace: default
rules:
- apiGroups:
  - events.k8s.io
  resources:
  - events
  verbs:
  - create
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  labels:
    app.kubernetes.io/name: onenth
  name: onenth
rules:
- apiGroups:
  - ""
  resources:
  - services
  - nodes
  verbs:
  - list
  - watch
- apiGroups:
  - discovery.k8s.io
  resources:
  - endpointslices
  verbs:
  - list
  - watch
- apiGroups:
  - networking.k8s.io
  resources:
  - servicecidrs
  verbs:
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/name: onenth
  name: onenth-events
  namespace: default
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: onenth-events
subjects:
- kind: ServiceAccount
  name: onenth
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  labels:
    app.kubernetes.io/name: onenth
  name: onenth
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: onenth
subjects:
- kind: ServiceAccount
  name: onenth
  namespace: kube-system
---
apiVersion: v1
data:
  ONENTH_LOGGING_FORMAT: json
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/name: onenth
  name: onenth
  namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  labels:
    app.kubernetes.io/component: service-proxy
    app.kubernetes.io/name: onenth
  name: onenth
  namespace: kube-system
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: onenth
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: onenth
      labels:
        app.kubernetes.io/component: service-proxy
        app.kubernetes.io/name: onenth
    spec:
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
      containers:
      - args:
        - run
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        envFrom:
        - configMapRef:
            name: onenth
        image: onenth:0.1.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 90
          httpGet:
            host: 127.0.0.1
            path: /livez
            port: healthz
          periodSeconds: 10
          timeoutSeconds: 10
        name: onenth
        ports:
        - containerPort: 10256
          hostPort: 10256
          name: healthz
          protocol: TCP
        readinessProbe:
          httpGet:
            host: 127.0.0.1
            path: /readyz
            port: healthz
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          requests:
            cpu: 100m
            memory: 128Mi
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
        startupProbe:
          failureThreshold: 450
          httpGet:
            host: 127.0.0.1
            path: /livez
            port: healthz
          periodSeconds: 2
          timeoutSeconds: 10
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /run/xtables.lock
          name: xtables-lock
        - mountPath: /lib/modules
          name: lib-modules
          readOnly: true
      dnsPolicy: Default
      enableServiceLinks: false
      hostNetwork: true
      initContainers:
      - args:
        - init
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        envFrom:
        - configMapRef:
            name: onenth
        image: onenth:0.1.0
        imagePullPolicy: IfNotPresent
        name: init
        resources:
          requests:
            cpu: 100m
            memory: 128Mi
        securityContext:
          privileged: true
          readOnlyRootFilesystem: true
        volumeMounts:
        - mountPath: /run/xtables.lock
          name: xtables-lock
        - mountPath: /lib/modules
          name: lib-modules
          readOnly: true
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: onenth
      terminationGracePeriodSeconds: 10
      tolerations:
      - operator: Exists
      volumes:
      - hostPath:
          path: /run/xtables.lock
          type: FileOrCreate
        name: xtables-lock
      - hostPath:
          path: /lib/modules
          type: ""
        name: lib-modules
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 10%
    type: RollingUpdate
