"""Notice that the objects changed while ``kubectl onenth explain`` was running.

The probes are planned with one read of the objects, and judged with a later one. That allows for
endpoints that come and go. After any larger change, they describe a cluster that no longer exists.
"""

from collections.abc import Iterator

from kubectl_onenth.explain.checks import dns, pods, service
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.explain.facts import Facts


def has_changed(*reads: Facts) -> bool:
    """Return whether the reads disagree on what should happen to the client's connections."""
    first, *others = map(_outline, reads)
    return any(other != first for other in others)


def _outline(facts: Facts) -> list[object]:
    served = [destination for destination in facts.destinations if destination.has_rules]
    return [
        facts.client.ips,
        served,
        [(facts.has_local_policy(d), facts.is_outside_source_ranges(d)) for d in served],
        [(port.name, port.spec, bool(port.endpoints)) for port in facts.all_ports],
        facts.ingress_policies(facts.endpoints()),
        facts.egress_policies(facts.client.pod),
    ]


def check(facts: Facts) -> Iterator[Conclusion]:
    """Say that the objects changed, and name a fault that an earlier read had."""
    if not has_changed(*facts.earlier, facts):
        return
    earlier = [
        conclusion
        for read in facts.earlier
        for conclusion in (*service.check(read), *pods.check(read), *dns.check(read))
    ]
    current = {each.text for each in (*service.check(facts), *pods.check(facts), *dns.check(facts))}
    fault = next((each for each in earlier if each.is_fault and each.text not in current), None)

    severity = Severity.UNTESTED if facts.evidence.is_outdated else Severity.NOTE
    notes: tuple[str, ...] = ("Run the command again.",) if facts.evidence.is_outdated else ()
    if fault:
        text, brief = (
            f"until a moment ago, {each}" for each in (fault.text, fault.brief or fault.text)
        )
        notes = ("That changed while the command was running.", *notes, *fault.notes)
        yield Conclusion(text, notes, severity, brief=brief)
    else:
        text = "the Service, its pods or its policies changed during the check"
        yield Conclusion(text, notes, severity)
