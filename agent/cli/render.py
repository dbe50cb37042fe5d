"""``onenth render``: generate rules from manifests, offline.

The target node doesn't have to exist, so flags describe its addresses and kernel features.
"""

from collections.abc import Iterator

import click

from agent.addresses import Family
from agent.cli.common import EXIT_RUNTIME_ERROR, EXIT_USAGE, Failure, family_option
from agent.cli.node_settings import resolve_node_config
from agent.diagnostics.render import ManifestReport, render_manifests
from agent.errors import InspectionError
from agent.proxy.cluster.objects import LABEL_ZONE
from agent.proxy.config.grouped_help import GroupedHelpCommand
from agent.proxy.config.loader import LoadedConfig, settings_options
from agent.proxy.state.node import KernelFacts
from agent.text import pluralize


@click.command(cls=GroupedHelpCommand)
@settings_options(
    *("manifests", "hostnameOverride", "nodeIP", "bindAddress", "mode", "algorithm", "failover"),
    *("dispatch", "iptables.masqueradeBit", "iptables.masqueradeAll"),
    *("iptables.localhostNodePorts", "clusterCIDR", "detectLocalMode"),
    *("detectLocal.bridgeInterface", "detectLocal.interfaceNamePrefix", "nodePortAddresses"),
    *("allowedExternalIPs", "allowedLoadBalancerIPs"),
)
@family_option
@click.option("--node-label", multiple=True, metavar="KEY=VALUE", help="Node label to assume.")
@click.option(
    "--node-address",
    multiple=True,
    metavar="CIDR",
    help="Node address to use for node ports. Default: the addresses in the Node object.",
)
@click.option(
    "--tcp-be-liberal",
    is_flag=True,
    help="Assume that the sysctl nf_conntrack_tcp_be_liberal is 1.",
)
@click.option("--nfacct", is_flag=True, help="Assume that the kernel has the nfacct match.")
@click.option("--no-random-fully", is_flag=True, help="Assume iptables before version 1.6.2.")
@click.option(
    "--failover-table",
    is_flag=True,
    help="Print the onenth-failover table instead. It uses nft syntax in both proxy modes.",
)
@click.option("--strict", is_flag=True, help="Exit with status 1 if an object produces no rules.")
def render(
    *,
    loaded: LoadedConfig,
    family: str | None,
    node_label: tuple[str, ...],
    node_address: tuple[str, ...],
    tcp_be_liberal: bool,
    nfacct: bool,
    no_random_fully: bool,
    failover_table: bool,
    strict: bool,
) -> None:
    """Render manifests as input for iptables-restore or nft.

    The output omits the IP sets for session affinity and their rules, so that it loads by itself.

    This needs no privileges and changes nothing. Objects that produce no rules (such as a Service
    without a clusterIP) and addresses claimed by several Services are reported on stderr. The exit
    status is 1 if a file or object is invalid. In that case the rules are incomplete, so do not
    load them.

    \b
    Example: onenth render -f ./manifests -4 --node-name n1
    Example: onenth render -f ./manifests --failover-table
    Example: kubectl get svc,endpointslices -Ao json | onenth render -f -
    """
    config = resolve_node_config(loaded).config
    if not config.manifests:
        raise Failure("no manifests: set --manifests to a file, a directory or -", EXIT_USAGE)

    facts = KernelFacts(
        tcp_liberal=tcp_be_liberal,
        random_fully=not no_random_fully,
        count_invalid=nfacct,
        count_localhost=nfacct,
        addresses=node_address,
    )
    families = [Family(family)] if family else list(Family)
    zone = _parse_labels(node_label).get(LABEL_ZONE, "")
    try:
        text, report = render_manifests(
            config, families, facts, zone=zone, failover_table=failover_table
        )
    except InspectionError as error:
        raise Failure(str(error), EXIT_USAGE) from error

    problems = report.problems
    for line in (*_notes(report), *problems):
        click.echo(line, err=True)
    click.echo(text, nl=False)

    if problems:
        raise Failure(
            f"the rules are incomplete: {pluralize(len(problems), 'problem')}", EXIT_RUNTIME_ERROR
        )
    if strict and report.unused:
        count = pluralize(len(report.unused), "object produces", "objects produce")
        raise Failure(f"{count} no rules (--strict)", EXIT_RUNTIME_ERROR)


def _notes(report: ManifestReport) -> Iterator[str]:
    yield from (f"no rules for {obj}" for obj in report.unused)
    if not report.has_services:
        yield "the manifests contain no Services"
    yield from report.warnings


def _parse_labels(labels: tuple[str, ...]) -> dict[str, str]:
    for label in labels:
        if label.find("=") < 1:
            raise Failure(f"--node-label {label!r} is not KEY=VALUE", EXIT_USAGE)
    return dict(label.split("=", 1) for label in labels)
