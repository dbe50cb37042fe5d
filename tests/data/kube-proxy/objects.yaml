apiVersion: v1
kind: Node
metadata: {name: node-1}
status:
  addresses:
  - {type: InternalIP, address: 192.168.0.2}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  type: NodePort
  clusterIP: 10.96.0.1
  ports:
  - {port: 80, protocol: TCP, name: http, nodePort: 30080}
  externalIPs: [198.51.100.1]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: web
  namespace: shop
  labels: {kubernetes.io/service-name: web}
addressType: IPv4
ports:
- {name: http, port: 8080, protocol: TCP}
endpoints:
- addresses: [10.64.1.11]
  nodeName: node-1
- addresses: [10.64.2.12]
  nodeName: node-2
- addresses: [10.64.2.13]
  nodeName: node-2
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop}
spec:
  type: ClusterIP
  clusterIP: 10.96.0.2
  ports:
  - {port: 80, protocol: TCP}
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP: {timeoutSeconds: 600}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: cart
  namespace: shop
  labels: {kubernetes.io/service-name: cart}
addressType: IPv4
ports:
- {name: '', port: 8080, protocol: TCP}
endpoints:
- addresses: [10.64.1.21]
  nodeName: node-1
- addresses: [10.64.2.22]
  nodeName: node-2
---
apiVersion: v1
kind: Service
metadata: {name: gate, namespace: shop}
spec:
  type: LoadBalancer
  clusterIP: 10.96.0.3
  ports:
  - {port: 80, protocol: TCP, nodePort: 30081}
  externalTrafficPolicy: Local
  healthCheckNodePort: 32000
  loadBalancerSourceRanges: [192.0.2.128/25]
status:
  loadBalancer:
    ingress:
    - {ip: 198.51.100.3}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: gate
  namespace: shop
  labels: {kubernetes.io/service-name: gate}
addressType: IPv4
ports:
- {name: '', port: 8080, protocol: TCP}
endpoints:
- addresses: [10.64.1.31]
  nodeName: node-1
- addresses: [10.64.2.32]
  nodeName: node-2
---
apiVersion: v1
kind: Service
metadata: {name: remote, namespace: shop}
spec:
  type: NodePort
  clusterIP: 10.96.0.4
  ports:
  - {port: 80, protocol: UDP, nodePort: 30082}
  externalTrafficPolicy: Local
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: remote
  namespace: shop
  labels: {kubernetes.io/service-name: remote}
addressType: IPv4
ports:
- {name: '', port: 8080, protocol: UDP}
endpoints:
- addresses: [10.64.2.41]
  nodeName: node-2
---
apiVersion: v1
kind: Service
metadata: {name: empty, namespace: shop}
spec:
  type: NodePort
  clusterIP: 10.96.0.5
  ports:
  - {port: 80, protocol: TCP, nodePort: 30083}
