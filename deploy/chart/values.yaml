# Set either kubeProxyConfig.configMap or apiServer. Object names don't include the release name,
# because a node can only run one Service proxy. "The agent" below is the onenth process on each node.

# Read the API server's address, the pod CIDR, the proxy mode and all other settings from
# kube-proxy's configuration. Values that you set below take precedence, as do the health and
# metrics bind addresses that the chart sets for the probes and the PodMonitor.
kubeProxyConfig:
  # Name of a ConfigMap in kubeadm's format, in the same namespace as the agents
  # (docs/reference/configuration.md).
  configMap: ""
  # Key that holds the KubeProxyConfiguration.
  configKey: config.conf
  # Key that holds the kubeconfig. If there is none, set this to "", set apiServer, and remove
  # clientConnection.kubeconfig from the KubeProxyConfiguration.
  kubeconfigKey: kubeconfig.conf

migration:
  # Select each node's proxy with the onenth.dev/proxy label (docs/migrate.md).
  # The agent runs on nodes labeled "onenth". On nodes labeled "kube-proxy", a second DaemonSet
  # removes onenth's rules.
  enabled: false
  # The proxy for nodes without the label: kube-proxy or onenth. kube-proxy's DaemonSet has to agree,
  # so follow the guide when you change this.
  defaultProxy: kube-proxy
  # Port of kube-proxy's metricsBindAddress. During a rollback, onenth reads these metrics to check
  # that kube-proxy has synced.
  kubeProxyMetricsPort: 10249

# API server URL that the nodes can reach directly, such as https://192.0.2.10:6443. The API
# server's cluster IP only works if another Service proxy is running.
apiServer: ""
# Comma-separated pod CIDRs, at most one per IP family, by which the agent tells pods from external
# clients. A first install needs this, kubeProxyConfig.configMap or settings.ONENTH_DETECT_LOCAL_MODE.
# To do without, set it to "none": on nodes without an endpoint, pods then can't reach a load balancer
# that has externalTrafficPolicy: Local.
clusterCIDR: ""
# Load-balancing algorithm: random (the default), round-robin or source-hash
# (docs/how-it-works.md).
# source-hash requires nftables mode (settings.ONENTH_PROXY_MODE: nftables).
algorithm: ""
# Failover level, which controls how connections avoid dead pods and nodes before Kubernetes removes
# their endpoints: none, retry, eject (the default) or full. See docs/failover.md.
failover: ""
# Run only an idle pod alongside kube-proxy, for the kubectl plugin to use
# (docs/debug.md).
observe: false
# Replace the agents with pods that remove onenth's rules, before you uninstall the chart. This takes
# all Services down (docs/upgrade.md).
cleanup: false
# Any other settings, as a map of the ONENTH_* environment variables in
# docs/reference/configuration.md.
#
# Services' externalIPs are ignored and node ports aren't served on 127.0.0.1, except with
# kubeProxyConfig, which keeps kube-proxy's behavior. Either way, these two settings take precedence:
#   ONENTH_ALLOWED_EXTERNAL_IPS: none  # or all, or comma-separated CIDRs
#   ONENTH_IPTABLES_LOCALHOST_NODEPORTS: false
#
# The probes and the PodMonitor pick up the ports in ONENTH_HEALTHZ_BIND_ADDRESS and
# ONENTH_METRICS_BIND_ADDRESS, but not the IPs. If the health server doesn't listen on 127.0.0.1,
# also set httpGet.host in each probe.
settings: {}

sysctls:
  # Apply the same kernel settings as kube-proxy, through a mount of the node's /proc/sys/net. On
  # kind and minikube, where all nodes share nf_conntrack_max, set
  # settings.ONENTH_CONNTRACK_MAX_PER_CORE to 0 to leave that sysctl alone.
  enabled: true

monitoring:
  # Expose /metrics on the node's IPs, and create the PodMonitor, alerts and dashboard configured
  # below (docs/monitor.md).
  enabled: false
  # Labels for the PodMonitor and the PrometheusRule. By default, kube-prometheus-stack only selects
  # objects whose "release" label matches the stack's own release name. With the Operator alone,
  # match your Prometheus's podMonitorSelector and ruleSelector.
  labels: {}
  # Namespace for the PodMonitor, PrometheusRule and dashboard. Defaults to the agents' namespace.
  namespace: ""
  podMonitor:
    # Create a PodMonitor. Requires the Prometheus Operator.
    enabled: true
    # How often Prometheus scrapes each agent.
    interval: 30s
    # Defaults to Prometheus's global scrape timeout.
    scrapeTimeout: ""
    # Additional target relabeling rules. The alerts and the dashboard rely on job="onenth".
    relabelings: []
    # Relabeling rules to apply to samples before ingestion.
    metricRelabelings: []
  prometheusRule:
    # Create a PrometheusRule with onenth's alerts. Requires the Prometheus Operator.
    enabled: true
    # Labels to add to every alert, for example for Alertmanager routing.
    alertLabels: {}
    # Names of alerts to omit, such as OnenthVersionSkew.
    disabledAlerts: []
  dashboard:
    # Create a ConfigMap that contains the Grafana dashboard.
    enabled: true
    # Labels that Grafana's sidecar uses to discover the ConfigMap.
    labels:
      grafana_dashboard: "1"
    # Annotations for the ConfigMap, for example to choose a Grafana folder.
    annotations: {}

image:
  # Image name, including the registry. A released chart defaults to that release's image.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  # Optional digest to pin the image to, in the form "sha256:...". It overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Credentials for a private registry, such as [{name: my-secret}].
imagePullSecrets: []

# Namespace for the agents, for example kube-system when this is a subchart. Defaults to the release
# namespace.
namespaceOverride: ""
# Labels to add to all objects, including the pods.
commonLabels: {}
# Annotations to add to all objects that the chart creates, such as an Argo CD sync wave.
commonAnnotations: {}
# Labels and annotations to add to the agent pods only.
podLabels: {}
podAnnotations: {}

rbac:
  # Create the agent's ClusterRole and bind it to its service account.
  create: true
serviceAccount:
  # If false, the service account named below must already exist.
  create: true
  name: onenth
  annotations: {}

# The following values go into the DaemonSet spec.
updateStrategy:
  type: RollingUpdate
  rollingUpdate:
    # A node's rules stay in place while its pod is replaced, so traffic keeps flowing. This only
    # limits how many nodes can be behind on Service changes at a time.
    maxUnavailable: 10%
minReadySeconds: 0
revisionHistoryLimit: 10

# The following values go into the pod spec. The chart adds "kubernetes.io/os: linux" to the
# nodeSelector.
nodeSelector: {}
tolerations:
  - operator: Exists
# The chart extends the required node affinity to skip Fargate and other unsupported nodes
# (docs/compatibility.md).
affinity: {}
priorityClassName: system-node-critical
podSecurityContext:
  seccompProfile:
    type: RuntimeDefault

# The defaults suit up to about 1,000 Services. For larger clusters, see docs/install.md.
resources:
  requests:
    cpu: 100m
    memory: 96Mi
# Additional environment variables, such as HTTPS_PROXY, in the same format as a container's env.
# They override variables that the chart sets.
extraEnv: []
# Additional volumes, for example for a configuration file.
extraVolumes: []
extraVolumeMounts: []

# The agent runs as root with only two capabilities: NET_ADMIN to program rules, and NET_RAW for the
# raw sockets used by iptables-legacy and by endpoint failover.
securityContext:
  runAsUser: 0
  privileged: false
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
    add: [NET_ADMIN, NET_RAW]
# The startup and liveness probes tolerate 15 minutes of failures, because restarting the agent on a
# CPU-starved node would only add to the load.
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
