# Rendered from deploy/base by hack/render.py --write: do not edit.
# Before use, set ONENTH_API_SERVER in the ConfigMap and the image (docs/install.md).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: onenth
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: onenth
  labels:
    app.kubernetes.io/name: onenth
rules:
- apiGroups:
  - ''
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: onenth
  labels:
    app.kubernetes.io/name: onenth
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: onenth
subjects:
- kind: ServiceAccount
  name: onenth
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: onenth-events
  namespace: default
  labels:
    app.kubernetes.io/name: onenth
rules:
- apiGroups:
  - events.k8s.io
  resources:
  - events
  verbs:
  - create
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: onenth-events
  namespace: default
  labels:
    app.kubernetes.io/name: onenth
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: onenth-events
subjects:
- kind: ServiceAccount
  name: onenth
  namespace: kube-system
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: onenth
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth
data:
  ONENTH_LOGGING_FORMAT: json
---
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
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 10
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - operator: Exists
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      initContainers:
      - name: init
        image: onenth:0.1.0
        imagePullPolicy: IfNotPresent
        args:
        - init
        envFrom:
        - configMapRef:
            name: onenth
        securityContext:
          privileged: true
          readOnlyRootFilesystem: true
        volumeMounts:
        - name: xtables-lock
          mountPath: /run/xtables.lock
        - name: lib-modules
          mountPath: /lib/modules
          readOnly: true
      containers:
      - name: onenth
        image: onenth:0.1.0
        imagePullPolicy: IfNotPresent
        args:
        - run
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
        startupProbe:
          httpGet:
            host: 127.0.0.1
            port: healthz
            path: /livez
          periodSeconds: 2
          failureThreshold: 30
        livenessProbe:
          httpGet:
            host: 127.0.0.1
            port: healthz
            path: /livez
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
        readinessProbe:
          httpGet:
            host: 127.0.0.1
            port: healthz
            path: /readyz
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          requests:
            cpu: 20m
            memory: 128Mi
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          runAsUser: 0
          privileged: false
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
            add:
            - NET_ADMIN
            - NET_RAW
        volumeMounts:
        - name: xtables-lock
          mountPath: /run/xtables.lock
        - name: lib-modules
          mountPath: /lib/modules
          readOnly: true
      volumes:
      - name: xtables-lock
        hostPath:
          path: /run/xtables.lock
          type: FileOrCreate
      - name: lib-modules
        hostPath:
          path: /lib/modules
          type: ''
