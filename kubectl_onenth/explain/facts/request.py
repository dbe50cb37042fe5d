"""The input to ``kubectl onenth explain``: which client is trying to reach which target."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from kubectl_onenth.objects.pod_object import PodObject, ips_by_family

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.cluster.objects import Key
    from agent.diagnostics.checks.explain_target import ExplainTarget
    from agent.state.model import Family


class ExplainRequest(NamedTuple):
    """The parsed command-line arguments.

    Attributes:
        sender: The pod's namespace and name for ``--from pod/NAME``. Otherwise the value of
            ``--from`` as given, or an empty string if the option was omitted.
        node_names: The values of ``--node``.
        node_selector: The label selector given with ``-l``.
        connect: Whether to also open real connections and send DNS queries.
        deleted_client: The name of the ``--from`` pod if it went away during the check, and
            otherwise empty. When set, this request repeats the check with a generic pod as client.
    """

    target: ExplainTarget
    sender: Key | str
    node_names: Sequence[str]
    node_selector: str
    connect: bool
    deleted_client: str = ""


class ServiceClient(NamedTuple):
    """The client given with ``--from``, resolved against the cluster's pods and nodes.

    Attributes:
        sender: The ``--from`` value to pass to ``onenth explain`` on the nodes, such as an IP or
            ``outside``. Empty if the user named a pod or omitted ``--from``.
        pod: The pod named by ``--from pod/NAME`` or owning the IP in ``sender``, if any.
        is_external: Whether the client is outside the cluster, that is, neither a pod nor a node.
    """

    sender: str = ""
    pod: PodObject | None = None
    is_external: bool = False

    @property
    def is_unspecified(self) -> bool:
        """Whether ``--from`` was omitted."""
        return not (self.sender or self.pod)

    @property
    def can_be_external(self) -> bool:
        """Whether node ports, load balancer IPs and external IPs should be checked."""
        return self.is_unspecified or self.is_external

    @property
    def ips(self) -> dict[Family, str]:
        """The client's IPs. If this is empty, each node makes up a source IP to simulate."""
        if self.pod and not self.sender:
            return self.pod.ips
        return ips_by_family([self.sender])
