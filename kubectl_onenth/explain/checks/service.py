"""Check that the Service exists, and has an address and a port that the client can use.

This is one of the checks of ``kubectl onenth explain``.
"""

from collections.abc import Iterator

from agent.diagnostics.target import DestinationKind, ExplainTarget
from agent.proxy.cluster.objects import LABEL_PROXY_NAME
from agent.text import abbreviate_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.objects.nodes import LABEL_NO_LOAD_BALANCERS
from kubectl_onenth.objects.service_facts import ServiceFacts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield problems with the Service object itself, such as a missing Service or port."""
    if facts.service:
        yield from _check_spec(facts, facts.service)
    elif facts.target.service:
        yield _missing_service(facts)
    elif not facts.ports:
        kind = "address and port" if facts.target.address else "node port"
        yield Conclusion(f"no Service has this {kind}")
    elif facts.client.is_external and not any(each.is_external for each in facts.destinations):
        yield _only_internal(facts)


def remarks(facts: Facts) -> Iterator[Conclusion]:
    """Yield notes that are true of many working Services, and so rank below all other notes."""
    if facts.service and facts.service.is_load_balancer_pending and facts.client.can_be_external:
        yield _pending_load_balancer(facts)
    if facts.client.can_be_external and facts.has_all_nodes:
        yield from _excluded_nodes(facts)


def _excluded_nodes(facts: Facts) -> Iterator[Conclusion]:
    """Report a load balancer that has no node to use. Probes can't show that."""
    for destination in facts.destinations:
        port = facts.port_of(destination)
        is_for_balancer = facts.target.service or destination.kind is DestinationKind.EXTERNAL_IP
        if not (
            port and port.service.has_load_balancer and destination.is_external and is_for_balancer
        ):
            continue
        nodes, subject = list(facts.nodes.values()), "all nodes"
        if port.service.local_policy(destination):
            nodes = [node for node in nodes if node.name in port.service.hosts]
            subject = "its pods' nodes"
        if nodes and all(node.is_excluded_from_load_balancers for node in nodes):
            command = f"kubectl label node {nodes[0].name} {LABEL_NO_LOAD_BALANCERS}-"
            notes = (
                "MetalLB and most clouds send such nodes no traffic from outside the cluster.",
                f"To remove the label, run '{command}'.",
            )
            text = f"{subject} are labeled {LABEL_NO_LOAD_BALANCERS}"
            brief = f"{subject} are excluded from load balancers"
            yield Conclusion(text, notes, Severity.INCONCLUSIVE, brief=brief)


def _check_spec(facts: Facts, service: ServiceFacts) -> Iterator[Conclusion]:
    external = [destination for destination in facts.destinations if destination.is_external]
    if service.other_proxy is not None and not service.is_dns_only:
        label = f"{LABEL_PROXY_NAME}={service.other_proxy}"
        note = "The Service only works if that proxy is running, which was not checked."
        text = f"onenth ignores the Service because it has the label {label}"
        yield Conclusion(text, (note,), Severity.INCONCLUSIVE)
    elif (service.families or service.is_dns_only) and not service.matching_specs(facts.target):
        yield _missing_port(facts.target, service)
    elif facts.client.is_external and not external and service.has_load_balancer:
        text = "its load balancer doesn't use the nodes' rules, and was not checked"
        yield Conclusion(text, severity=Severity.INCONCLUSIVE)
    elif facts.client.is_external and not external:
        yield _only_internal(facts)


def _missing_service(facts: Facts) -> Conclusion:
    namespace, _, name = facts.target.service.partition("/")
    text = f"there is no Service {name} in the namespace {namespace}"
    if not facts.other_namespaces:
        return Conclusion(text)
    names = abbreviate_list([f"{name}.{namespace}" for namespace in facts.other_namespaces])
    note = f"A short name only resolves within the client's namespace. Try {names}."
    return Conclusion(f"{text}, only in {abbreviate_list(facts.other_namespaces)}", (note,))


def _missing_port(target: ExplainTarget, service: ServiceFacts) -> Conclusion:
    wanted = f"{target.protocol.upper()} port {target.port_name}".strip()
    ports = abbreviate_list([str(spec) for spec in service.port_specs]) or "port numbers"
    text = f"the Service has no {wanted}, only {ports}"
    for spec in service.port_specs:
        if target.port_name == str(spec.target) and spec.target != spec.port:
            remedy = f"{spec.target} is the targetPort. Connect to port {spec.port}."
            return Conclusion(text, (remedy,))
    return Conclusion(text)


def _pending_load_balancer(facts: Facts) -> Conclusion:
    labels = [dst.label for dst in facts.destinations if dst.is_external]
    notes = (f"Its other external addresses are: {abbreviate_list(labels)}.",) if labels else ()
    return Conclusion("the Service's load balancer has no address yet", notes, Severity.NOTE)


def _only_internal(facts: Facts) -> Conclusion:
    """Report that an external client is trying to reach a cluster-internal address.

    This is a definite failure only with ``--from outside``. With ``--from IP``, we merely assume
    that the client is external because no pod or node has that IP. The user could also mean a pod
    that doesn't exist yet.
    """
    note = "External clients need a node port or a load balancer, or a route through a node."
    text = "its addresses are internal to the cluster, and the client is outside"
    severity = Severity.NOTE if facts.client.ips else Severity.FAULT
    return Conclusion(text, (note,), severity)
