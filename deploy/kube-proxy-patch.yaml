# A patch for kube-proxy's DaemonSet that keeps it off onenth's nodes (docs/migrate.md).
# patch_kube_proxy adapts it to a kube-proxy that has its own node affinity or readiness probe.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: kube-proxy
spec:
  template:
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: onenth.dev/proxy, operator: NotIn, values: [onenth]}
      containers:
        - name: kube-proxy
          # onenth declares the same host port, so the scheduler waits for one proxy to exit before
          # it starts the other. Otherwise they could briefly overwrite each other's rules.
          ports:
            - {containerPort: 10256, hostPort: 10256}
          # Without a probe, the rollout moves on before kube-proxy is listening, and several nodes
          # fail their load balancer health checks at the same time.
          readinessProbe:
            tcpSocket: {port: 10256}
            periodSeconds: 2
