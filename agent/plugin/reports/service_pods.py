"""Compare the selector and the target ports of a Service with the pods of its namespace."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, NamedTuple

from agent.cluster.objects import Struct
from agent.plugin.reports.conclusion import Conclusion
from agent.plugin.reports.lines import MAX_NAMES, some_names
from agent.text import counted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from agent.plugin.reports.connect_plan import Attempt
    from agent.plugin.reports.nodes import ContainerPort, PodObject

#: Characters of a selector and of labels that are compared for their similarity.
_MAX_COMPARED = 200


class _Port(Struct, frozen=True):
    name: str = ""
    port: int = 0
    protocol: str = "TCP"
    target_port: int | str = 0

    @property
    def target(self) -> int | str:
        """The name or number of the port in the pods."""
        return self.target_port or self.port

    def is_in(self, pod: PodObject) -> bool:
        """Return whether a pod declares the target port."""
        ports = (each for each in pod.ports if each.protocol == self.protocol)
        return any(self.target in {each.name, each.container_port} for each in ports)


class PodSelection(Struct, frozen=True):
    """The fields of a Service's ``spec`` that select pods and their ports."""

    type: str = ""
    selector: dict[str, str] | None = None
    ports: list[_Port] | None = None

    @property
    def label_selector(self) -> str:
        """The selector as in ``kubectl -l``; empty if Kubernetes selects no pods."""
        return "" if self.type == "ExternalName" else _labels_text(self.selector or {})


class SelectingService(Struct, frozen=True):
    """A Service with the fields that the agent does not read."""

    spec: PodSelection = PodSelection()


class ServicePods(NamedTuple):
    """A Service with the pods that it selects, or else with the ``others`` of its namespace."""

    spec: PodSelection
    selected: Sequence[PodObject]
    others: Sequence[PodObject] = ()


def compare_with_pods(
    service: ServicePods, port_names: Collection[str], attempts: Sequence[Attempt]
) -> Iterator[Conclusion]:
    """Yield what is wrong with the selector, or with the target of the ports with these names."""
    if not service.selected:
        yield _unmatched_selector(service)
        return
    for port in service.spec.ports or ():
        if port.name not in port_names:
            continue
        lacking = [pod for pod in service.selected if not port.is_in(pod)]
        if isinstance(port.target, int):
            yield from _undeclared_number(port, lacking, len(service.selected), attempts)
        elif len(lacking) == len(service.selected):  # otherwise the others are its endpoints
            yield _unknown_name(port, lacking)


def _unmatched_selector(service: ServicePods) -> Conclusion:
    selector = service.spec.selector or {}
    notes = [
        f"{counted(len(pods), 'pod has', 'pods have')} {labels}: {some_names(pods)}"
        for labels, pods in _best_matches(selector, service.others)
    ] or ["No pod of the namespace has one of its keys or values."]
    remedy = "Correct the selector or the labels, or start the pods."
    return Conclusion(f"no pod matches the selector {_labels_text(selector)}", (*notes, remedy))


def _best_matches(
    selector: Mapping[str, str], pods: Iterable[PodObject]
) -> list[tuple[str, list[str]]]:
    """Return the labels that are most like a selector, each with the names of its pods.

    A label counts if its key or its value is in the selector, because a typo is in one of them.
    """
    values = set(selector.values())
    names: dict[str, list[str]] = {}
    equal: dict[str, int] = {}
    for pod in pods:
        labels = (pod.metadata.labels or {}).items()
        if related := {key: value for key, value in labels if key in selector or value in values}:
            text = _labels_text(related)
            names.setdefault(text, []).append(pod.metadata.name)
            equal[text] = len(related.items() & selector.items())
    wanted = _labels_text(selector)[:_MAX_COMPARED]

    def rank(text: str) -> tuple[int, float]:
        return equal[text], difflib.SequenceMatcher(None, text[:_MAX_COMPARED], wanted).ratio()

    return [(text, names[text]) for text in sorted(names, key=rank, reverse=True)[:MAX_NAMES]]


def _labels_text(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def _unknown_name(port: _Port, pods: Sequence[PodObject]) -> Conclusion:
    named = _declared(each for pod in pods for each in pod.ports if each.name)
    return Conclusion(
        f"targetPort is {port.target}, but no pod has a {port.protocol} port with this name",
        (f"The pods have {named}." if named else "The pods have no named ports.",),
    )


def _undeclared_number(
    port: _Port, lacking: Sequence[PodObject], total: int, attempts: Sequence[Attempt]
) -> Iterator[Conclusion]:
    """Report pods that declare other ports. Only a connection shows where they listen.

    After a change of the port, the terminating pods rightly have the old one.
    """
    suspects = [pod for pod in lacking if pod.ports and not pod.metadata.deletion_timestamp]
    names = {pod.metadata.name for pod in suspects}
    is_tcp = port.protocol == "TCP"
    tried = [each for each in attempts if is_tcp and each.pod in names and each.port == port.target]
    is_certain = any(each.connection.shows_no_listener for each in tried)
    is_likely = any(pod.declares_ports for pod in suspects)
    if not (is_certain or is_likely) or any(each.is_accepted for each in tried):
        return
    pods = "the pods declare"
    if len(names) < total:
        pods = f"{len(names):,} of {total:,} pods declare"
    elif total == 1:
        pods = "the pod declares"
    target = port.target if is_tcp else f"{port.target}/{port.protocol}"
    declared = _declared(each for pod in suspects for each in pod.ports)
    note = "A pod can listen on a port that it does not declare."
    if is_certain:
        note = "Set targetPort to the port on which the server listens."
    elif is_tcp and not attempts:
        note += " --connect tries it."
    yield Conclusion(f"targetPort is {target}, but {pods} {declared}", (note,), is_certain)


def _declared(ports: Iterable[ContainerPort]) -> str:
    """Return ports such as ``80 (http), 53/UDP``, each once."""
    texts: dict[str, None] = {}
    for port in ports:
        protocol = "" if port.protocol == "TCP" else f"/{port.protocol}"
        name = f" ({port.name})" if port.name else ""
        texts[f"{port.container_port}{protocol}{name}"] = None
    return ", ".join(texts)
