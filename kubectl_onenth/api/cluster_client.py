"""The kubectl plugin's read-only API client, which turns failures into user-facing errors."""

import contextlib
import email.utils
import functools
import re
import socket
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from urllib.parse import quote

import msgspec
from kubernetes.client import ApiClient

from agent.errors import InspectionError
from agent.proxy.cluster.api_errors import ReadTimeoutError, StatusError
from agent.proxy.cluster.client import RESOURCES, Client, Resource
from agent.proxy.cluster.deep_json import decode_json
from agent.proxy.cluster.objects import LABEL_SERVICE_NAME, Kind, Service, identify
from agent.proxy.cluster.source import ApiError, SourceError
from agent.text import truncate
from kubectl_onenth.api.kubeconfig import KubeContext
from kubectl_onenth.objects.dns import KubeletDns
from kubectl_onenth.objects.network_policies import NetworkPolicy
from kubectl_onenth.objects.nodes import KUBE_PROXY_SELECTORS, NodeObject
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.objects.readiness import EventObject
from kubectl_onenth.objects.service_facts import ServiceFacts, ServiceWithSelector, SliceWithPods

#: Maximum size of a list response. A list of 5,000 Nodes is about 100 MB.
_MAX_LIST_BYTES = 512 * 2**20
_SERVICE_NAME = re.compile(r"([a-z0-9-]{1,63})/([a-z0-9-]{1,63})")
PERMISSIONS_REMEDY = "Ask an administrator for the roles in deploy/plugin-rbac.yaml."
LOGIN_REMEDY = "Log in again, or select another user with --context."
_REMEDIES: dict[int, str] = {
    HTTPStatus.UNAUTHORIZED: LOGIN_REMEDY,
    HTTPStatus.FORBIDDEN: PERMISSIONS_REMEDY,
}
_PODS = Resource("v1", "pods")
_NAMESPACES = Resource("v1", "namespaces")
_EVENTS = Resource("v1", "events")
_POLICIES = Resource("networking.k8s.io/v1", "networkpolicies")
#: Limits for fetching a kubelet's ``/configz``. They are tight because the data is optional.
_KUBELET_TIMEOUT_SECONDS = 5.0
_MAX_KUBELET_BYTES = 2**20
_SERVICES = RESOURCES[Kind.SERVICE]


class _List(msgspec.Struct):
    items: list[msgspec.Raw] | None


class _KubeletConfig(msgspec.Struct):
    kubeletconfig: KubeletDns


def _decode_items[T](body: bytes, kind: type[T], warn: Callable[[str], None]) -> Iterator[T]:
    """Decode the items of a JSON list response, skipping invalid ones with a warning."""
    decoder = msgspec.json.Decoder(kind)
    for item in decode_json(msgspec.json.Decoder(_List).decode, body).items or ():
        try:
            yield decode_json(decoder.decode, item)
        except ValueError as error:
            warn(truncate(f"invalid object {identify(item) or '(no name)'} ignored: {error}"))


class ClusterClient(Client):
    """Reads the Kubernetes objects that the plugin needs.

    Unless noted otherwise, the methods defined here raise InspectionError on failure, with a
    suggested fix where one is known.

    Args:
        context: The kubeconfig context to connect with.
        timeout: The connect and read timeout, in seconds.
        warn: Called with a message for each invalid object that is left out of a list.

    Attributes:
        server_time: The Unix time of the latest list, by the API server's clock. Unlike the user's,
            that is likely to agree with the objects' timestamps.
    """

    def __init__(self, context: KubeContext, timeout: float, warn: Callable[[str], None]) -> None:
        try:
            super().__init__(context.log_in, api_server="", tls_server_name="")
        except SourceError as error:
            raise InspectionError(str(error)) from error
        self._timeout = timeout
        self._warn = functools.cache(warn)  # Warn only once, even if a list is fetched again.
        self._has_authenticated = False
        self.server_time = time.time()
        self.kubelet_dns = functools.cache(self._kubelet_dns)

    def connect(self) -> socket.socket:
        """Open a new socket to the API server, for use as a WebSocket. The caller must close it."""
        try:
            return self.open_socket(self._timeout)
        except ApiError as error:
            raise InspectionError(self._error_message(error)) from error

    def nodes(self, **selectors: str) -> list[NodeObject]:
        """Return the Nodes that match the ``selectors``, which are as for ``pods``."""
        return self._list(RESOURCES[Kind.NODE], "", NodeObject, **selectors)

    def pods(self, namespace: str, **selectors: str) -> list[PodObject]:
        """Return the pods in a namespace, or in all namespaces if ``namespace`` is empty.

        ``selectors`` may contain ``label_selector`` and ``field_selector``.
        """
        return self._list(_PODS, namespace, PodObject, **selectors)

    def kube_proxy_pods(self) -> list[PodObject]:
        """Return kube-proxy's pods, or none with a warning if they can't be listed."""
        try:
            # In other namespaces, any tenant could use these labels.
            lists = [self.pods("kube-system", label_selector=each) for each in KUBE_PROXY_SELECTORS]
        except InspectionError as error:
            self._warn(f"could not check which nodes run kube-proxy: {error}")
            return []
        return [pod for pods in lists for pod in pods]

    def services(self, namespace: str, **selectors: str) -> list[Service]:
        """Return the Services in a namespace, or in all namespaces if ``namespace`` is empty."""
        return self._list(_SERVICES, namespace, Service, **selectors)

    def service_facts(self, service: str) -> ServiceFacts | None:
        """Return the Service named ``namespace/name``, together with its EndpointSlices.

        Returns None if the name is malformed or the Service doesn't exist. A Service that can't be
        decoded raises InspectionError instead of being skipped.
        """
        # Validate the name, because it may come from an untrusted node's output.
        if not (match := _SERVICE_NAME.fullmatch(service)):
            return None
        namespace, name = match.groups()
        items = self._list(
            _SERVICES, namespace, msgspec.Raw, field_selector=f"metadata.name={name}"
        )
        if not items:
            return None
        try:
            decoded = decode_json(msgspec.json.Decoder(Service).decode, items[0])
            with_selector = decode_json(msgspec.json.Decoder(ServiceWithSelector).decode, items[0])
        except ValueError as error:
            problem = f"Service {service} is invalid: {truncate(str(error))}"
            raise InspectionError(f"{problem}. Correct it with 'kubectl edit'.") from error

        selector = f"{LABEL_SERVICE_NAME}={name}"
        slices = self._list(
            RESOURCES[Kind.SLICE], namespace, SliceWithPods, label_selector=selector
        )
        return ServiceFacts(decoded, with_selector, slices)

    def require_namespace(self, name: str) -> None:
        """Raise InspectionError if a namespace is known not to exist. An empty name means all."""
        if name in {"", "default"}:
            return
        try:
            # Try Services first, since listing Namespaces takes a cluster-wide permission.
            exists = self._list(_SERVICES, name, msgspec.Raw) or self._list(
                _NAMESPACES, "", msgspec.Raw, field_selector=f"metadata.name={name}"
            )
        except InspectionError as error:
            self._warn(f"could not check that the namespace {name} exists: {error}")
            return
        if not exists:
            raise InspectionError(f"there is no namespace {name}. Correct -n, or use -A for all.")

    def policies(self, namespace: str) -> list[NetworkPolicy]:
        """Return the NetworkPolicies in a namespace."""
        return self._list(_POLICIES, namespace, NetworkPolicy)

    def warnings(self, pod: PodObject) -> list[EventObject]:
        """Return the Warning Events about a pod, and about any earlier pod of the same name."""
        selector = f"type=Warning,involvedObject.kind=Pod,involvedObject.name={pod.name}"
        return self._list(_EVENTS, pod.namespace, EventObject, field_selector=selector)

    def _kubelet_dns(self, node: str) -> KubeletDns:
        """Return the DNS settings of a node's kubelet, or empty settings if they can't be read.

        Failure is not an error, because the user may not have access to ``nodes/proxy``.
        """
        path = f"/api/v1/nodes/{quote(node, safe='')}/proxy/configz"
        try:
            with self._list_at(
                path, (_KUBELET_TIMEOUT_SECONDS, _KUBELET_TIMEOUT_SECONDS)
            ) as response:
                body = response.read(_MAX_KUBELET_BYTES)
            return decode_json(msgspec.json.Decoder(_KubeletConfig).decode, body).kubeletconfig
        except ApiError, ValueError:
            return KubeletDns()

    def _list[T](
        self, resource: Resource, namespace: str, kind: type[T], **selectors: str
    ) -> list[T]:
        """List a resource in one namespace, or cluster-wide if ``namespace`` is empty."""
        what = f"the {resource.plural} in {namespace}" if namespace else resource.plural
        timeouts = (self._timeout, self._timeout)
        try:
            with self._list_at(resource.path(namespace), timeouts, **selectors) as response:
                self._has_authenticated = True
                with contextlib.suppress(ValueError):
                    date = response.headers.get("Date", "")
                    self.server_time = email.utils.parsedate_to_datetime(date).timestamp()
                body = response.read(_MAX_LIST_BYTES)
            return list(_decode_items(body, kind, self._warn))
        except ApiError as error:
            raise InspectionError(f"cannot list {what}: {self._error_message(error)}") from error
        except ValueError as error:
            problem = f"the response from {self.url} is invalid: {error}"
            raise InspectionError(f"cannot list {what}: {problem}") from error

    def _renew(self, used: ApiClient) -> None:
        """Log in again after the API server rejects credentials that worked earlier.

        Such credentials may simply have expired. If they never worked, do nothing, because logging
        in again could prompt the user for no benefit.
        """
        if self._has_authenticated:
            super()._renew(used)

    def _error_message(self, error: ApiError) -> str:
        """Return an error message for a failed request, with a suggested fix if there is one."""
        if isinstance(error, ReadTimeoutError):
            return (
                f"no response from {self.url} within {self._timeout:g} s."
                " Increase --request-timeout."
            )
        remedy = "Check that 'kubectl get nodes' works with the same options."
        if isinstance(error, StatusError):
            remedy = _REMEDIES.get(error.status, "")
            if remedy == LOGIN_REMEDY and (refresh := self._api.credentials.refresh_remedy):
                remedy = f"{refresh}, and try again."
        return f"{truncate(str(error))}. {remedy}"
