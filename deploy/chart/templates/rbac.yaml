{{- if .Values.rbac.create }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: onenth
  {{- include "onenth.metadata" (dict "root" .) | nindent 2 }}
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: onenth
  {{- include "onenth.metadata" (dict "root" .) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: onenth
subjects:
  - kind: ServiceAccount
    name: {{ .Values.serviceAccount.name | quote }}
    namespace: {{ include "onenth.namespace" . | quote }}
{{- if not .Values.observe }}
---
# The agent records Events on its Node. Nodes are cluster-scoped, so their Events go in the
# "default" namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: onenth-events
  namespace: default
  {{- include "onenth.metadata" (dict "root" .) | nindent 2 }}
rules:
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: onenth-events
  namespace: default
  {{- include "onenth.metadata" (dict "root" .) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: onenth-events
subjects:
  - kind: ServiceAccount
    name: {{ .Values.serviceAccount.name | quote }}
    namespace: {{ include "onenth.namespace" . | quote }}
{{- end }}
{{- end }}
