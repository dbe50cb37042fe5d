"""Run a real kube-apiserver and etcd in a network namespace."""

import contextlib
import json
import secrets
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal, Self

import urllib3
import yaml

from agent.diagnostics.testbed.namespaces import Namespace
from tests.support import programs
from tests.support.fakes import certificates
from tests.support.kubeconfig import single_context
from tests.support.objects import Object
from tests.support.wait import until

#: The users that tests can authenticate as. ``proxy`` has kube-proxy's ClusterRole. ``tenant`` has
#: no role until a test grants one.
User = Literal["admin", "proxy", "tenant"]

PORT = 6443
SERVICE_CIDRS = "10.96.0.0/12,fd00:96::/108"
_GROUPS: dict[User, str] = {"admin": "system:masters", "proxy": "proxies", "tenant": "tenants"}
_PARALLEL_REQUESTS = 8
_START_SECONDS = 120.0
_RBAC = "rbac.authorization.k8s.io"
_FLOW_CONTROL = "/apis/flowcontrol.apiserver.k8s.io/v1"
_COLLECTIONS = {
    "Namespace": "/api/v1/namespaces",
    "Node": "/api/v1/nodes",
    "Pod": "/api/v1/namespaces/{namespace}/pods",
    "Service": "/api/v1/namespaces/{namespace}/services",
    "EndpointSlice": "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices",
    "ClusterRole": f"/apis/{_RBAC}/v1/clusterroles",
    "ClusterRoleBinding": f"/apis/{_RBAC}/v1/clusterrolebindings",
    "RoleBinding": f"/apis/{_RBAC}/v1/namespaces/{{namespace}}/rolebindings",
    "FlowSchema": f"{_FLOW_CONTROL}/flowschemas",
    "PriorityLevelConfiguration": f"{_FLOW_CONTROL}/prioritylevelconfigurations",
}


class RealApiServer:
    """A context manager that runs kube-apiserver on ``127.0.0.1:PORT`` in a network namespace.

    There is no controller manager, so objects stay as they were written. Methods that modify
    objects raise RuntimeError if the server rejects the request.

    Args:
        namespace: The network namespace, whose loopback interface must be up.
        directory: An empty directory for the certificates, the log and etcd's data.
        service_cidrs: Comma-separated CIDRs from which cluster IPs are allocated.
        audit: Whether to record the requests of the user ``proxy`` in ``audit_log``.
    """

    def __init__(
        self,
        namespace: Namespace,
        directory: Path,
        service_cidrs: str = SERVICE_CIDRS,
        *,
        audit: bool = False,
    ) -> None:
        self.namespace = namespace
        self.directory = directory
        self.processes: list[subprocess.Popen[str]] = []  # etcd, then kube-apiserver
        self.audit_log = directory / "audit.log"
        self._audit = audit
        self._service_cidrs = service_cidrs
        self._tokens = {user: secrets.token_hex() for user in _GROUPS}
        ca = certificates.make_ca()
        certificates.write(directory, ca, certificates.make_server(ca))
        users = [f"{self._tokens[user]},{user},{user},{group}" for user, group in _GROUPS.items()]
        (directory / "tokens.csv").write_text("\n".join(users), "utf-8")
        self._pool = urllib3.HTTPSConnectionPool(
            "127.0.0.1",
            PORT,
            maxsize=_PARALLEL_REQUESTS,
            retries=False,
            ca_certs=str(directory / "ca.pem"),
        )

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)  # stop etcd if kube-apiserver is missing or fails to start
            self.start()
            self.grant("proxy", "system:node-proxier")
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.close()
        self.stop()

    def start(self) -> None:
        """Start etcd and kube-apiserver, and wait until they are ready."""
        self._spawn(
            "etcd",
            f"--data-dir={self.directory / 'etcd'}",
            "--unsafe-no-fsync",
            "--election-timeout=250",
            "--heartbeat-interval=25",
        )
        self._spawn(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--advertise-address=192.0.2.1",
            "--allow-privileged",  # kubeadm sets this too
            "--authorization-mode=RBAC",
            "--disable-admission-plugins=ServiceAccount",  # nothing creates ServiceAccounts here
            f"--secure-port={PORT}",
            f"--tls-cert-file={self.directory / 'leaf.pem'}",
            f"--tls-private-key-file={self.directory / 'leaf.key'}",
            f"--token-auth-file={self.directory / 'tokens.csv'}",
            f"--service-account-key-file={self.directory / 'leaf.pem'}",
            f"--service-account-signing-key-file={self.directory / 'leaf.key'}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-cluster-ip-range={self._service_cidrs}",
            *(self._audit_flags() if self._audit else ()),
        )
        until(self._is_ready, _START_SECONDS, self.log_tail)

    def stop(self) -> None:
        """Kill kube-apiserver and etcd, keeping etcd's data for the next ``start``."""
        while self.processes:
            with self.processes.pop() as process:
                process.kill()

    def back_up(self) -> None:
        """Copy etcd's data directory for ``restore``, pausing etcd during the copy."""
        etcd = self.processes[0]
        etcd.send_signal(signal.SIGSTOP)
        shutil.rmtree(self.directory / "backup", ignore_errors=True)
        shutil.copytree(self.directory / "etcd", self.directory / "backup")
        etcd.send_signal(signal.SIGCONT)

    def restore(self) -> None:
        """Roll etcd's data back to the last ``back_up``. The server must be stopped."""
        shutil.rmtree(self.directory / "etcd")
        (self.directory / "backup").rename(self.directory / "etcd")

    def kubeconfig(self, user: User = "proxy", address: str = f"127.0.0.1:{PORT}") -> Path:
        """Write a kubeconfig for ``user`` with ``address`` as the server, and return its path."""
        cluster = {
            "server": f"https://{address}",
            "tls-server-name": "127.0.0.1",
            "certificate-authority": "ca.pem",
        }
        config = single_context(cluster=cluster, user={"token": self._tokens[user]})
        path = self.directory / f"kubeconfig-{user}"
        new = path.with_suffix(".new")  # a client may be reading the file
        new.write_text(yaml.safe_dump(config), "utf-8")
        return new.replace(path)

    def grant(self, user: User, role: str, namespace: str = "") -> None:
        """Bind a user to a ClusterRole in ``namespace``, or cluster-wide by default.

        This replaces any earlier grant to the same user in the same scope.
        """
        binding = {
            "kind": "RoleBinding" if namespace else "ClusterRoleBinding",
            "metadata": {"name": user, "namespace": namespace},
            "roleRef": {"apiGroup": _RBAC, "kind": "ClusterRole", "name": role},
            "subjects": [{"apiGroup": _RBAC, "kind": "User", "name": user}],
        }
        self.request("DELETE", path_of(binding))
        self.put(binding)

    def put_role(self, name: str, verbs: Sequence[str], resources: Sequence[str]) -> None:
        """Create or replace a ClusterRole that allows ``verbs`` on ``resources`` in any group."""
        rule = {"apiGroups": ["*"], "resources": resources, "verbs": verbs}
        self.put({"kind": "ClusterRole", "metadata": {"name": name}, "rules": [rule]})

    @contextlib.contextmanager
    def throttled(self, user: User) -> Iterator[None]:
        """Have API Priority and Fairness reject a user's requests with 429.

        Even a priority level without seats runs one request at a time, so an upload that doesn't
        finish keeps it busy.
        """
        level, schema = _flow_control_without_seats(user)
        self.put(level, schema)
        uid = self.request("GET", path_of(level)).json()["metadata"]["uid"]
        is_over = threading.Event()

        def is_in_effect() -> bool:
            response = self.request("GET", "/api/v1/nodes", user=user)
            return bool(response.headers["X-Kubernetes-PF-PriorityLevel-UID"] == uid)

        def slow_body() -> Iterator[bytes]:
            yield b"{"
            is_over.wait()

        def is_busy() -> bool:
            # A probe as the user could take the only place just as the upload arrives.
            table = self.request("GET", "/debug/api_priority_and_fairness/dump_requests").data
            return b"no-seats" in table

        until(is_in_effect)
        with ThreadPoolExecutor(1) as pool:
            # Every user may send this request.
            path = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
            pool.submit(self.request, "POST", path, slow_body(), user=user)
            try:
                until(is_busy)
                yield
            finally:
                is_over.set()
                self.delete("FlowSchema", schema["metadata"]["name"])

    def create(self, objects: Iterable[Object]) -> None:
        """Create objects in bulk, using parallel requests."""

        def post(obj: Object) -> None:
            _raise_for_status(self._request("POST", collection_of(obj), _encode(obj)))

        def post_all() -> None:
            with ThreadPoolExecutor(_PARALLEL_REQUESTS) as pool:
                list(pool.map(post, objects))

        self.namespace.call(post_all)

    def put(self, *objects: Object) -> None:
        """Create or replace objects."""
        for obj in objects:
            response = self.request("PUT", path_of(obj), _encode(obj))
            if response.status == 404:
                response = self.request("POST", collection_of(obj), _encode(obj))
            _raise_for_status(response)

    def put_status(self, obj: Object) -> None:
        """Set the status of an existing object, which ``create`` and ``put`` ignore."""
        patch = json.dumps({"status": obj["status"]}).encode()
        path, kind = f"{path_of(obj)}/status", "application/merge-patch+json"
        _raise_for_status(self.request("PATCH", path, patch, content_type=kind))

    def delete(self, kind: str, name: str, namespace: str = "default") -> None:
        obj = {"kind": kind, "metadata": {"name": name, "namespace": namespace}}
        _raise_for_status(self.request("DELETE", path_of(obj)))

    def request(
        self,
        method: str,
        path: str,
        body: bytes | Iterator[bytes] | None = None,
        *,
        user: User = "admin",
        content_type: str = "application/json",
    ) -> urllib3.BaseHTTPResponse:
        """Send an arbitrary request and return the response, even if it has an error status."""
        return self.namespace.call(self._request, method, path, body, user, content_type)

    def log_tail(self) -> str:
        """Return the end of the log that etcd and kube-apiserver share."""
        return (self.directory / "log").read_text("utf-8", errors="replace")[-2000:]

    def _request(
        self,
        method: str,
        path: str,
        body: bytes | Iterator[bytes] | None,
        user: User = "admin",
        content_type: str = "application/json",
    ) -> urllib3.BaseHTTPResponse:
        headers = {"Authorization": f"Bearer {self._tokens[user]}", "Content-Type": content_type}
        return self._pool.request(method, path, body=body, headers=headers)

    def _audit_flags(self) -> list[str]:
        rule = {"level": "Metadata", "users": ["proxy"]}
        policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]}
        path = self.directory / "audit-policy.json"
        path.write_text(json.dumps(policy), "utf-8")
        return [f"--audit-policy-file={path}", f"--audit-log-path={self.audit_log}"]

    def _is_ready(self) -> bool:
        if any(process.poll() is not None for process in self.processes):
            raise RuntimeError(f"etcd or kube-apiserver has exited: {self.log_tail()}")
        paths = ("/readyz", "/api/v1/namespaces/default/services/kubernetes")
        try:
            return all(self.request("GET", path).status == 200 for path in paths)
        except urllib3.exceptions.HTTPError:
            return False

    def _spawn(self, program: str, *arguments: str) -> None:
        argv = [programs.require(program), *arguments]
        with (self.directory / "log").open("a") as log:
            self.processes.append(self.namespace.popen(argv, stdout=log, stderr=subprocess.STDOUT))


def collection_of(obj: Object) -> str:
    """Return the URL path to POST an object to, such as ``/api/v1/nodes``."""
    return _COLLECTIONS[obj["kind"]].format(namespace=obj["metadata"].get("namespace"))


def path_of(obj: Object) -> str:
    """Return an object's URL path, such as ``/api/v1/nodes/node-1``."""
    return f"{collection_of(obj)}/{obj['metadata']['name']}"


def _flow_control_without_seats(user: User) -> tuple[Object, Object]:
    """Return a priority level without seats or queues, and a FlowSchema that puts a user in it."""
    metadata = {"name": "no-seats"}
    limited = {
        "nominalConcurrencyShares": 0,
        "borrowingLimitPercent": 0,
        "limitResponse": {"type": "Reject"},
    }
    everything = {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": True}
    rule = {"subjects": [{"kind": "User", "user": {"name": user}}], "resourceRules": [everything]}
    level = {"type": "Limited", "limited": limited}
    schema = {"priorityLevelConfiguration": metadata, "matchingPrecedence": 2, "rules": [rule]}
    return (
        {"kind": "PriorityLevelConfiguration", "metadata": metadata, "spec": level},
        {"kind": "FlowSchema", "metadata": metadata, "spec": schema},
    )


def _encode(obj: Object) -> bytes:
    metadata = {key: value for key, value in obj["metadata"].items() if key != "uid"}
    return json.dumps(obj | {"metadata": metadata}).encode()


def _raise_for_status(response: urllib3.BaseHTTPResponse) -> None:
    if response.status not in {200, 201}:
        raise RuntimeError(f"the API server returned {response.status}: {response.data[:1000]!r}")
