"""The result type shared by all checks of ``kubectl onenth explain``."""

import enum
from collections.abc import Callable, Iterable, Sequence

import msgspec

from agent.addresses import Family
from agent.diagnostics.target import Destination
from agent.text import MAX_NAMES, abbreviate_list, fitting_list, unique
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.objects.service_facts import ServiceEndpoint
from kubectl_onenth.reports.lines import format_node_count


class Severity(enum.Enum):
    """How a conclusion affects the client, most severe first. The values appear in JSON output."""

    #: A client that should be able to connect can't. Only this severity causes exit code 1.
    FAULT = "fault"
    #: None of the client's paths could be tested, which causes exit code 2.
    UNTESTED = "untested"
    #: We can't rule out that every connection fails, so the verdict must not claim success.
    INCONCLUSIVE = "inconclusive"
    NOTE = "note"


class Conclusion(msgspec.Struct, frozen=True):
    """A reason why connections fail or might fail, or another observation worth reporting.

    Attributes:
        text: A phrase that can serve as the verdict, such as "the pods have no IPv6 address".
        notes: Sentences that give the evidence, and a suggested fix if the evidence supports one.
        family: The affected IP family, or None if the conclusion isn't specific to one.
        brief: What the first line says instead of ``text`` if that is too long. By default, the
            end of ``text`` is cut off.
        unchecked: The nodes without a response that ``text`` already accounts for.
    """

    text: str
    notes: tuple[str, ...] = ()
    severity: Severity = Severity.FAULT
    family: Family | None = None
    brief: str = ""
    unchecked: tuple[str, ...] = ()

    @property
    def is_fault(self) -> bool:
        """Whether this is a definite failure, as opposed to a possible one or a note."""
        return self.severity is Severity.FAULT

    def downgraded(self) -> Conclusion:
        """Return this conclusion with FAULT lowered to NOTE. Other severities are unchanged."""
        return msgspec.structs.replace(self, severity=Severity.NOTE) if self.is_fault else self

    def about_dns(self, facts: Facts) -> Conclusion:
        """Reword a conclusion about the path from the client pod to its DNS server.

        If that server is only a guess, a failure becomes a note.
        """
        dns, pod = facts.dns, facts.client.pod
        if not (dns and pod):
            return self
        server = dns.port.service.name if dns.port and dns.uses_dns_service else dns.server
        verb = "fail" if self.is_fault else "may fail"
        text = f"DNS lookups from pod {pod.name} {verb} at {server}: {self.text}"
        brief = f"DNS lookups {verb}: {self.brief or self.text}"
        conclusion = msgspec.structs.replace(self, text=text, family=None, brief=brief)
        return conclusion.downgraded() if dns.is_server_assumed else conclusion


def failure_text(facts: Facts, destination: Destination, verb: str, nodes: Sequence[str]) -> str:
    """Return a phrase such as "connections to node port 30080/tcp fail on all 3 nodes"."""
    subject = f"connections to {destination.label}" if destination.is_external else "connections"
    return f"{subject} {verb} on {nodes_text(facts, nodes)}"


def failure(
    facts: Facts, destination: Destination, nodes: Sequence[str], cause: str, *notes: str
) -> Conclusion:
    """Return the fault that connections to a destination fail on some nodes."""
    text = f"{failure_text(facts, destination, 'fail', nodes)}: {cause}"
    subject = "some connections fail " if destination.is_external else ""
    brief = f"{subject}on {nodes_text(facts, nodes)}: {cause}"
    return Conclusion(text, notes, family=destination.family, brief=brief)


def pod_list(names: Iterable[str], join: Callable[[list[str]], str] = abbreviate_list) -> str:
    """Return "pod a" or "pods a, b". For the first line, ``join`` should be ``fitting_list``."""
    pods = unique(names)
    return f"{'pod' if len(pods) == 1 else 'pods'} {join(pods)}"


def endpoint_list(
    endpoints: Sequence[ServiceEndpoint], join: Callable[[list[str]], str] = abbreviate_list
) -> str:
    """Like ``pod_list``, but return a plain list such as "a, 10.0.0.1" if some aren't pods."""
    names = unique(endpoint.name for endpoint in endpoints)
    return pod_list(names, join) if all(endpoint.pod for endpoint in endpoints) else join(names)


def nodes_text(facts: Facts, nodes: Sequence[str]) -> str:
    """Return a few nodes' names, or else a count such as "all 3 nodes" or "7 of 50 nodes"."""
    total = len(facts.evidence.responses)
    if len(nodes) <= MAX_NAMES and (len(nodes) < len(facts.nodes) or not facts.has_all_nodes):
        return fitting_list(nodes)
    return format_node_count(nodes, max(total, len(nodes)))


def has_fault(conclusions: Iterable[Conclusion]) -> bool:
    """Return whether any of the conclusions is a definite failure."""
    return any(conclusion.is_fault for conclusion in conclusions)
