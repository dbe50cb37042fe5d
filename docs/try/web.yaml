# Three web servers that return their name, and two Services for them: with failover, and without.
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
      terminationGracePeriodSeconds: 1 # As process 1, the shell ignores SIGTERM.
      # Each worker gets a server, because no proxy can help if all servers die with one node.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: web}
      containers:
        - name: web
          image: onenth:0.1.0
          # The server is not process 1, so "kill -9 -1" in the pod kills it.
          # The container exits 2 s later, so that "kubectl exec" can return first.
          command: [sh, -c, 'hostname >/tmp/index.html; cd /tmp; python -c "$0"; sleep 2']
          args:
            - |
              from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

              # With Python's backlog of 5, a busy server would drop connects.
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
