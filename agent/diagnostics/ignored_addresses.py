"""Find out why a Service's external IP or load balancer IP isn't served on this node."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import msgspec

from agent.proxy.cluster.objects import Kind
from agent.proxy.config.settings import address_policy
from agent.proxy.state.external_addresses import (
    EXTERNAL_IP,
    LOAD_BALANCER_IP,
    IgnoredAddress,
    is_allowed,
)
from agent.report.agent_socket import ask_status
from agent.report.agent_status import Status, status_address
from agent.report.http.local_http import LocalHttpError, fetch, local_url

if TYPE_CHECKING:
    from agent.addresses import Family
    from agent.diagnostics.target import Destination
    from agent.proxy.config.settings import Config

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
    def _problems(self) -> dict[str, tuple[str, ...]] | None:
        try:
            if address := self._config.metrics_bind_address:
                path = "/statusz?" + urlencode({"about": self._about}, errors="replace")
                _, body = fetch(local_url(status_address(address)), path, _TIMEOUT_SECONDS)
            else:
                body = ask_status(_TIMEOUT_SECONDS, self._about)
            status = msgspec.json.decode(body, type=Status)
        except (LocalHttpError, OSError, msgspec.DecodeError):
            return None
        return {
            invalid.object: invalid.reasons
            for invalid in status.invalid_objects
            if invalid.kind == Kind.SERVICE.value
        }

    @functools.cached_property
    def reported(self) -> dict[str, list[IgnoredAddress]] | None:
        """Those in the agent's status, by ``namespace/name``. None if it can't be read."""
        if self._problems is None:
            return None
        return {
            service: list(filter(None, map(IgnoredAddress.from_message, texts)))
            for service, texts in self._problems.items()
        }

    def denials(self, family: Family) -> list[str]:
        """Return the status's message, if any, that the Service's ranges deny a whole family."""
        texts = (self._problems or {}).get(self._about, ())
        return [text for text in texts if f"denies all {family.value} clients" in text]

    def at(self, destination: Destination) -> list[IgnoredAddress]:
        """Return the possible reasons why a destination of the Service has no rules."""
        of_service = (self.reported or {}).get(self._about, ())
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
        reasons = {each.reason for addresses in self.reported.values() for each in addresses}
        return [each for each in excluded if each.reason in reasons]
