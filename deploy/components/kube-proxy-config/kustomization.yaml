# Reads the API server's address and all other settings from onenth-kube-proxy, a copy of the
# ConfigMap that kubeadm creates for kube-proxy (docs/reference/configuration.md). Variables in the
# onenth ConfigMap override it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata:
        name: onenth
        namespace: kube-system
      data:
        ONENTH_CONFIG: /var/lib/kube-proxy/config.conf
        ONENTH_KUBECONFIG: /var/lib/kube-proxy/kubeconfig.conf
        # Unset the base's value, which would override the log format in kube-proxy's configuration.
        ONENTH_LOGGING_FORMAT: null
        # Override kube-proxy's healthzBindAddress, because the pod's probes expect this port.
        ONENTH_HEALTHZ_BIND_ADDRESS: 0.0.0.0:10256
  - patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: onenth
        namespace: kube-system
      spec:
        template:
          spec:
            containers:
              - name: onenth
                volumeMounts:
                  - name: kube-proxy-config
                    mountPath: /var/lib/kube-proxy
                    readOnly: true
            volumes:
              - name: kube-proxy-config
                configMap:
                  name: onenth-kube-proxy
                  # Listing the keys makes the kubelet report a missing one by name.
                  items:
                    - key: config.conf
                      path: config.conf
                    - key: kubeconfig.conf
                      path: kubeconfig.conf
  # Skip this patch if the no-sysctls component has removed the init container. Otherwise, the patch
  # would add the container back without an image.
  - target:
      kind: DaemonSet
      name: onenth
      annotationSelector: onenth.dev/sysctls!=disabled
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: onenth
      spec:
        template:
          spec:
            initContainers:
              - name: init
                volumeMounts:
                  - name: kube-proxy-config
                    mountPath: /var/lib/kube-proxy
                    readOnly: true
