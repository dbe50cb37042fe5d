"""Find out why a Service's external IP or load balancer IP isn't served on this node."""

import functools

from agent.addresses import Family
from agent.diagnostics.target import Destination
from agent.proxy.cluster.objects import Kind
from agent.proxy.config.settings import Config, address_policy
from agent.proxy.state.external_addresses import (
    EXTERNAL_IP,
    LOAD_BALANCER_IP,
    IgnoredAddress,
    is_allowed,
)
from agent.report.http.local_http import LocalHttpError
from agent.report.status.client import decode, fetch_status
from agent.report.status.document import InvalidObject

_TIMEOUT_SECONDS = 3


class IgnoredAddresses:
    """Asks the running agent, at most once, which addresses it ignores.

    The status lists only 100 objects, so the agent is told what matters: ``about`` is a Service's
    ``namespace/name`` or an IP.
    """

    def __init__(self, config: Config, about: str) -> None:
        self._config = config
        self._about = about

    @functools.cached_property
    def reported(self) -> dict[str, InvalidObject] | None:
        """The Services that the status lists, by ``namespace/name``. None if it can't be read."""
        address = self._config.metrics_bind_address
        try:
            status = decode(*fetch_status(address, _TIMEOUT_SECONDS, about=self._about))
        except LocalHttpError:
            return None
        objects = status.invalid_objects
        return {
            invalid.object: invalid for invalid in objects if invalid.kind == Kind.SERVICE.value
        }

    def denials(self, family: Family) -> list[str]:
        """Return the status's message, if any, that the Service's ranges deny a whole family."""
        service = (self.reported or {}).get(self._about)
        closed = service.closed_families if service else ()
        return [str(each) for each in closed if each.family is family]

    def at(self, destination: Destination) -> list[IgnoredAddress]:
        """Return the possible reasons why a destination of the Service has no rules."""
        service = (self.reported or {}).get(self._about)
        of_service = service.ignored_addresses if service else ()
        address = destination.address, destination.port, destination.protocol
        covering = [each for each in of_service if each.covers(*address)]
        return covering or self.by_configuration(destination.address)

    def by_configuration(self, ip: str) -> list[IgnoredAddress]:
        """Return an entry for each allowlist that excludes an IP which the status may have omitted.

        The status only lists so many problems. But the agent may have been given other settings
        than this command, so an allowlist doesn't count if the status shows no sign of it.
        """
        policy = address_policy(self._config)
        allowlists = {EXTERNAL_IP: policy.external, LOAD_BALANCER_IP: policy.load_balancer}
        excluded = [
            IgnoredAddress.not_allowed(what, ip)
            for what, allowlist in allowlists.items()
            if not is_allowed(ip, allowlist)
        ]
        if self.reported is None:
            return excluded
        services = self.reported.values()
        reasons = {each.reason for service in services for each in service.ignored_addresses}
        return [each for each in excluded if each.reason in reasons]
