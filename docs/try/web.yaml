# Three web servers that return their pod name, behind two Services: with and without failover.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 1 # The shell ignores SIGTERM when it runs as PID 1.
      # Spread the servers across the workers, so that at least one survives a node failure.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: web}
      containers:
        - name: web
          image: onenth:0.4.0
          # Run the server under a shell, because "kill -9 -1" spares PID 1.
          # The sleep gives "kubectl exec" time to return before the container exits.
          command: [sh, -c, 'hostname >/tmp/index.html; cd /tmp; python -c "$0"; sleep 2']
          args:
            - |
              from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

              # With Python's default listen backlog of 5, a busy server would drop SYNs.
              ThreadingHTTPServer.request_queue_size = 1024
              ThreadingHTTPServer(("", 8080), SimpleHTTPRequestHandler).serve_forever()
          ports:
            - containerPort: 8080
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports:
    - {name: http, port: 80, targetPort: 8080}
---
apiVersion: v1
kind: Service
metadata:
  name: web-without-failover
  annotations: {onenth.dev/failover: none}
spec:
  selector: {app: web}
  ports:
    - {name: http, port: 80, targetPort: 8080}
