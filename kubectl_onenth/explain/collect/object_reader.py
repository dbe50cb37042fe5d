"""Read the Services, pods and NetworkPolicies that ``kubectl onenth explain`` needs."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from agent.diagnostics.checks.connections import MAX_ENDPOINTS
from agent.diagnostics.commands.owners import Owners
from agent.errors import InspectionError
from agent.state.store import Store
from kubectl_onenth.explain.facts.isolation import is_isolated
from kubectl_onenth.explain.facts.node_traces import NodeTrace, service_of, traces_of
from kubectl_onenth.objects.labels import labels_text

if TYPE_CHECKING:
    from kubectl_onenth.api.cluster_client import ClusterClient
    from kubectl_onenth.explain.facts.model import Facts

#: Maximum number of Services to look up for one IP. Several Services can share an external or load
#: balancer IP by using different ports.
_MAX_SERVICES = 20


class ObjectReader:
    """Reads objects from the API server into a ``Facts`` object.

    Failed requests are recorded in ``facts.errors`` instead of raising, so that a user with limited
    RBAC permissions still gets a partial result.
    """

    def __init__(self, api: ClusterClient) -> None:
        self._api = api
        self._list_policies = functools.cache(api.policies)

    def add_services_in_rules(self, facts: Facts) -> None:
        """Fetch the Services that own the target IP or node port, according to the nodes' rules.

        Any that no longer exist are added to ``facts.missing_services``.
        """
        names = {service_of(trace.destination) for trace in facts.client_traces()}
        for name in sorted(names - {""})[:_MAX_SERVICES]:
            try:
                service = self._api.service_facts(name)
            except InspectionError as error:
                facts.errors.append(f"The rules were not compared with {name}: {error}")
                continue
            if service:
                facts.services[name] = service
            else:
                facts.missing_services.add(name)

    def compare_with_services(self, facts: Facts) -> None:
        """Add what only the Service objects reveal, such as stale rules, to the client traces.

        All of the cluster's Services are listed only as a last resort: if the target is an IP or a
        node port that none of ``facts.services`` has.
        """
        owners = Owners(service.record for service in facts.services.values())
        has_all_services = False
        traces = filter(_needs_owner, facts.client_traces())
        if not facts.target.service and not all(map(owners.find, traces)):
            store = Store(node_name="")
            try:
                store.replace_services(self._api.services(""))
            except InspectionError as error:
                facts.errors.append(f"The rules were not compared with all Services: {error}")
            else:
                owners = Owners(store)
                has_all_services = True

        for node_traces in map(traces_of, facts.client_responses.values()):
            for position, trace in enumerate(node_traces):
                if has_all_services or owners.find(trace):
                    node_traces[position] = owners.compare(trace)

    def add_pods_and_policies(self, facts: Facts) -> None:
        """Fetch all NetworkPolicies, and the pods in the Services' namespaces.

        All of the cluster's pods are fetched if they are needed to evaluate the policies. Also
        sets ``facts.other_namespaces``, in case the user has mixed up namespaces.
        """
        try:
            facts.policies = self._list_policies()
        except InspectionError as error:
            facts.errors.append(f"NetworkPolicies were not checked: {error}")

        has_policies = bool(facts.policies and facts.policies.policies)
        try:
            for namespace in {service.namespace for service in facts.services.values()}:
                facts.pods.add(self._api.pods(namespace), namespace)
            if has_policies and _policies_need_all_pods(facts):
                facts.pods.add(self._api.pods(""))
            facts.other_namespaces = self._other_namespaces(facts)
        except InspectionError as error:
            facts.errors.append(f"The Service was not compared with all pods: {error}")
            if has_policies:
                # Policies can't be evaluated without the pods' labels.
                facts.policies = None

    def _other_namespaces(self, facts: Facts) -> list[str]:
        """Return the namespaces that the user may have confused with the Service's namespace.

        If the Service doesn't exist, look for namespaces with a Service of the same name. If it
        exists but has neither pods nor ready endpoints, look for namespaces with pods that match
        its selector.
        """
        service = facts.service
        _, _, name = facts.target.service.partition("/")
        if name and service is None:
            namesakes = self._api.services("", field_selector=f"metadata.name={name}")
            return sorted({namesake.metadata.namespace or "" for namesake in namesakes})
        if service and facts.pods.selected_by(service) == [] and not service.ready_addresses:
            pods = self._api.pods("", label_selector=labels_text(service.selector))
            return sorted({pod.namespace for pod in pods} - {service.namespace})
        return []


def _needs_owner(trace: NodeTrace) -> bool:
    """Return False if something other than a Service, such as a DNS cache, gets the connection."""
    return trace.can_be_health_check or not trace.has_listener


def _policies_need_all_pods(facts: Facts) -> bool:
    """Return whether evaluating the NetworkPolicies requires the pods of every namespace.

    All pods are needed in two cases:

    - An endpoint's pod isn't among those fetched so far.
    - A policy applies and the user named no client pod. We then look for pods that the policy
      allows, which could be in any namespace.
    """
    for endpoint in facts.endpoints(MAX_ENDPOINTS):
        if facts.pods.of_endpoint(endpoint) is None:
            return True
    return facts.client.pod is None and is_isolated(facts)
