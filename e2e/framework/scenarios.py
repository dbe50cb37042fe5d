"""Scripts that test the commands in README.md and docs/, in the order a reader would run them.

Each scenario continues where the previous one left off. Its script has one step per line::

    METHOD [ARGUMENT] [=> REGEX]

METHOD is a method of ``e2e.framework.docs_runner.DocsRunner``, and REGEX must be found in its
output. For ``host``, ``node``, ``assign``, ``create``, ``forward`` and ``search``, ARGUMENT is a
glob pattern that must match exactly one command in the docs. That command is what the step runs.

For example, ``host docker push * => digest`` runs the documented ``docker push`` command on this
machine, and expects "digest" in the output.
"""

_FIRST_SERVICE = """
    host * status daemonset/onenth --timeout=180s
    host kubectl wait * nodes *
    see_it_work => 1/3.*no problems found
    check_service
""".strip()


KIND_SCENARIOS = {
    "getting started": f"""
        host make image
        create kind create cluster *
        host kind load docker-image *
        host docker save *
        host kind load image-archive *
        host * apply -k deploy/overlays/kind
        host * restart daemonset/onenth
        {_FIRST_SERVICE}
    """,
    "inspect": """
        host kubectl * get pods -l * => Running
        host * describe daemonset onenth
        assign NODE=*
        assign POD=* => ^pod/onenth-
        host * get pods --field-selector * => onenth-
        host * describe $POD => Running
        host * get events * reportingComponent=onenth.dev/agent
        host * exec $POD -- onenth status
        host * exec $POD -- onenth verify --connect
        assign IMAGE=* => onenth:
        host * debug node/$NODE * => close_wait: wanted 3600
        host make plugin
        shell uv tool list => kubectl-onenth
        host * apply -f deploy/plugin-rbac.yaml
        shell kubectl onenth explain svc/web --connect => pass on all 3 nodes|get through now
        host kubectl get svc,endpointslices * => default/web
        forward kubectl port-forward * => <html
        restart_container
        host * logs $POD --previous => synced
        host * logs $POD --tail=5
        search * logs $POD | grep -v * => ^(?!.*"info")
        shell kubectl delete -k deploy/overlays/kind
        agents 0
    """,
    "Helm": """
        start_registry
        host docker tag *
        host docker push * => digest
        host * cluster-info * => https://kind-control-plane:6443
        host * kubeadm-config * => 10.244.0.0/16
        prepare_installation
        host helm upgrade --install onenth deploy/chart *apiServer=*
        host * status daemonset/onenth
        check_service
        set_version 9.0.0
        host helm upgrade * image.tag=
        agents 3 => :9.0.0
        check_service
        set_version
        host helm history *
        host helm rollback *
        agents 3 => ^(?!.*:9.0.0)
        host helm upgrade * resources.limits.memory=768Mi
        agents 3
    """,
    "Prometheus": """
        prepare_monitoring
        host helm upgrade * -f monitoring.yaml
        agents 3
        shell kubectl get podmonitors -A -l release=kube-prometheus-stack => onenth
        host helm upgrade * monitoring.enabled=true,*
        agents 3
        shell kubectl get podmonitors,prometheusrules -A -o name => ^$
        host sed * onenth-rules.yaml
        shell cat onenth-rules.yaml => ^groups:
    """,
    "runbooks": """
        assign POD=* => ^pod/onenth-
        assign LIMIT=* => ^[1-9][0-9]*$
        host helm upgrade * settings.ONENTH_CONNTRACK_MIN=*
        agents 3
        host helm upgrade * settings.ONENTH_CONNTRACK_TCP_BE_LIBERAL=true
        agents 3
        host helm upgrade * failover=retry
        agents 3
        host * exec * onenth config => failover +env +retry
        check_service
    """,
    "uninstall with Helm": """
        host helm upgrade * cleanup=true *
        agents 0
        check_no_rules KUBE-SVC
        reset_tcp_be_liberal
    """,
    "kustomize": """
        host * apply -k my-cluster
        agents 3
        check_service
        host * delete -k my-cluster *
        check_no_rules KUBE-SVC
    """,
    "kube-proxy from kubeadm": """
        node kubeadm init phase addon *
        host docker exec * kubeadm init phase addon *
        configure_kube_proxy iptables
        shell kubectl -n kube-system delete pods -l k8s-app=kube-proxy
        check_service
    """,
    "side by side": """
        host helm upgrade --install * observe=true *
        agents 3
        shell kubectl onenth explain svc/web --connect => pass on all 3 nodes|get through now
        host helm uninstall *
        agents 0
        check_service
    """,
    "systemd": """
        shell kubectl -n kube-system delete daemonset kube-proxy
        prepare_node
        node apt install *
        node python3 -m venv *
        node */pip install *
        node ln *
        node cp *
        node systemctl enable *
        check_service kind-control-plane
    """,
    "kubeadm without kube-proxy": """
        node kubeadm init --skip-phases* => ^(?!.*addon: kube-proxy).*addon: CoreDNS
    """,
    "delete the cluster": "shell kind delete cluster",
    "demo": """
        host make demo
    """,
}


MINIKUBE_SCENARIOS = {
    "getting started": f"""
        host make image
        host minikube start --nodes *
        shell kubectl -n kube-system get daemonsets => ^(?!.*kube-proxy)
        host minikube image load *
        host * apply -k deploy/overlays/minikube
        {_FIRST_SERVICE}
    """,
    "kube-proxy from kubeadm": """
        shell kubectl delete -k deploy/overlays/minikube
        agents 0
        select_version
        host minikube ssh * => addon: kube-proxy
        check_service
    """,
    "delete the cluster": """
        shell minikube delete
        shell docker ps --all --quiet --filter name=$MINIKUBE_PROFILE => ^$
    """,
}


#: Documented commands that need no cluster. Each key is a glob pattern that matches one command in
#: the docs, and its value is a regular expression that must be found in the command's output.
HOST_COMMANDS = {
    "modprobe *": r"\A\Z",
    "make audit": "No known vulnerabilities found",
    "make test": r"\d+ passed",
    "make bench-quick": r"\d+ missed, \d+ s; wrote",
    "make failover-report": r"wrote \S*failover-results.json",
}
