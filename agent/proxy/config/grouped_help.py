"""Group the settings by topic in the ``--help`` of commands that list many of them."""

import click

from agent.proxy.config.click_options import Setting

_OWN_OPTIONS = "Options"
#: The top-level configuration keys under each heading.
_TOPICS = {
    "Source of Services": (
        "clientConnection",
        "apiServer",
        "tlsServerName",
        "apiReadTimeout",
        "manifests",
    ),
    "This node": ("hostnameOverride", "nodeIP", "bindAddress", "ipFamilies"),
    "Proxy mode and load balancing": ("mode", "algorithm", "failover", "dispatch", "iptables"),
    "Pod traffic": ("clusterCIDR", "detectLocalMode", "detectLocal"),
    "External traffic": ("nodePortAddresses", "allowedExternalIPs", "allowedLoadBalancerIPs"),
    "Conntrack": ("conntrack",),
    "Health checks, metrics and logs": (
        "healthzBindAddress",
        "metricsBindAddress",
        "metricsServiceNames",
        "bindAddressHardFail",
        "logging",
    ),
}
_HEADINGS = {key: heading for heading, keys in _TOPICS.items() for key in keys}


class GroupedHelpCommand(click.Command):
    """A command whose help lists its own options first, and then the settings by topic."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write a section for each heading that has visible options."""
        for heading in (_OWN_OPTIONS, *_TOPICS):
            options = (option for option in self.get_params(ctx) if _heading(option) == heading)
            records = [record for option in options if (record := option.get_help_record(ctx))]
            if records:
                with formatter.section(heading):
                    formatter.write_dl(records)


def _heading(option: click.Parameter) -> str:
    if not isinstance(option, Setting):
        return _OWN_OPTIONS
    return _HEADINGS.get(option.key.partition(".")[0], _OWN_OPTIONS)
