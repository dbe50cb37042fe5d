# Grants the onenth-debuggers group the permissions needed to use "kubectl onenth". The agents
# themselves don't need this file. Anyone who can exec into an agent's pod controls that node's
# network, so read docs/debug.md first.
#
# Two optional permissions are left out, because each gives access to all pods. With
# pods/portforward, "explain" can detect servers that listen only on localhost. With nodes/proxy, it
# reads the kubelet's DNS settings instead of assuming the defaults.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: onenth-plugin
rules:
  # The plugin lists pods to find the agents, the client pod given with --from, and the pods that
  # "kubectl onenth explain" checks against a Service. It lists Events to say why a pod won't
  # start, and namespaces to check that the one given with -n exists.
  - apiGroups: [""]
    resources: [events, namespaces, nodes, pods, services]
    verbs: [list]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: onenth-plugin
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: onenth-plugin}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: onenth-debuggers}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: onenth-plugin
  namespace: kube-system
rules:
  # The plugin execs over a WebSocket, whose handshake is a GET request. Newer API servers require
  # the "create" verb as well.
  - apiGroups: [""]
    resources: [pods/exec]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: onenth-plugin
  namespace: kube-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: onenth-plugin}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: onenth-debuggers}
