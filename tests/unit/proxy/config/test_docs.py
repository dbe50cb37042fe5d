"""Check that the reference documentation matches the code.

This module also generates the sections between the ``BEGIN`` and ``END`` markers. To update them,
run these tests with ``UPDATE_DOCS=1``.
"""

import inspect
import os
import re
from collections import Counter

import click
import pytest

from agent.cli.main import COMMANDS, load_command
from agent.proxy.config.click_options import SETTINGS
from agent.report.checks.findings import FindingKind
from agent.report.metrics.catalog import Metrics
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
#: Settings that kube-proxy does not have.
ONLY_ONENTH = {
    "apiServer",
    "tlsServerName",
    "apiReadTimeout",
    "manifests",
    "nodeIP",
    "allowedExternalIPs",
    "allowedLoadBalancerIPs",
    "iptables.backend",
    "dispatch",
    "failover",
    "algorithm",
    "ipFamilies",
    "metricsServiceNames",
}
#: Maps each section of metrics.md, in order, to a regex for metric names. The first match wins.
METRIC_TOPICS = {
    "Failing Services": r"_service_failures_",
    "Sync duration": r"(proxy_rules|programming|restore)_duration",
    "INVALID drops and conntrack": r"ct_state_invalid|conntrack",
    "Failover": r"_failover_",
    "Traffic": r"_accepted_packets",
    "Services and endpoints": r"_services$|_endpoints|_invalid_objects",
    "Sync progress and failures": r"_sync_proxy_rules_|_restore_",
    "Drift and node problems": r"_audit_|_contested|_kernel_|_condition$",
    "API server": r"_api_|_source_|^rest_client_",
    "Agent health and version": r"health|livez|readyz|_bind_|_info$",
}
#: An option used by at least this many commands is described once, under "Shared options".
MIN_COMMANDS_TO_SHARE = 3
BEGIN, END = "<!-- generated: begin -->\n", "<!-- generated: end -->\n"


def settings_table() -> str:
    """Return a Markdown table of all settings, with an asterisk on those specific to onenth."""
    rows = ["| Key, flag and variable | Description |", "| --- | --- |"]
    for setting in SETTINGS.values():
        flags, variables = (
            ", ".join(f"`{name}`" for name in names) for names in (setting.opts, setting.envvar)
        )
        choices = getattr(setting.type, "choices", ())
        value = ", ".join(f"`{word}`" for word in choices) or setting.type.name
        default = f"; default: `{setting.default}`" if setting.default else ""
        key = f"`{setting.key}`{' *' if setting.key in ONLY_ONENTH else ''}"
        description = f"{setting.help}<br>Type: {value}{default}"
        rows.append(f"| {key}<br>{flags}<br>{variables} | {description} |")
    return "\n".join(rows) + "\n"


def metric_tables() -> str:
    """Return a Markdown section for each metric topic, excluding the standard process metrics.

    tests/extended/deploy/test_dashboard.py parses the rows, so it depends on their format.
    """
    rows = dict.fromkeys(METRIC_TOPICS, "")
    for metric in sorted(Metrics([]).declarations, key=lambda metric: metric.name):
        topics = [name for name, regex in METRIC_TOPICS.items() if re.search(regex, metric.name)]
        assert topics, f"add a pattern for {metric.name} to METRIC_TOPICS"
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        rows[topics[0]] += f"| `{metric.name}` | {metric.type}<br>{labels} | {metric.help} |\n"

    header = "| Name | Type and labels | Description |\n| --- | --- | --- |\n"
    return "".join(f"\n## {topic}\n\n{header}{body}" for topic, body in rows.items())


def command_reference() -> str:
    """Return every command's help as Markdown, without the flags that ``settings_table`` covers."""
    commands = {name: load_command(name) for name in COMMANDS}
    uses = Counter(option for command in commands.values() for option in _options(command))
    shared = [option for option, count in uses.items() if count >= MIN_COMMANDS_TO_SHARE]

    text = ""
    for name, command in commands.items():
        arguments = " ".join(command.collect_usage_pieces(click.Context(command)))
        text += f"\n## {name}\n\n`onenth {name} {arguments}`\n\n{_markdown(command.help or '')}\n"
        options = _options(command)
        if own := [option for option in options if option not in shared]:
            text += _options_table(own)
        if flags := [re.split(r"[ ,]", option[0])[0] for option in options if option in shared]:
            text += f"\n[Shared options](#shared-options): `{'`, `'.join(flags)}`.\n"
    return f"{text}\n## Shared options\n{_options_table(shared)}"


def _options(command: click.Command) -> list[tuple[str, str]]:
    """Return the flags and help text of each visible option that isn't an agent setting."""
    ctx = click.Context(command)
    options = [param for param in command.params if type(param) is click.Option]
    return [record for option in options if (record := option.get_help_record(ctx))]


def _options_table(options: list[tuple[str, str]]) -> str:
    text = "\n| Option | Description |\n| --- | --- |\n"
    for option in options:
        flags, description = (" ".join(part.split()).replace("|", r"\|") for part in option)
        text += f"| `{flags}` | {description} |\n"
    return text


def _markdown(text: str) -> str:
    """Convert Click help to Markdown, moving its ``Example:`` lines to a code block at the end."""
    paragraphs = [part.removeprefix("\b\n") for part in inspect.cleandoc(text).split("\n\n")]
    examples = re.findall(r"^ *Example: (.*)", text, re.MULTILINE)
    # The page's introduction says once which commands accept the agent's settings.
    omitted = ("Example: ", "This command also accepts every 'onenth run' option.")
    prose = [" ".join(part.split()) for part in paragraphs if not part.startswith(omitted)]
    code = "\n".join(f"$ {line}" for line in examples)
    return "\n\n".join([*prose, *([f"```console\n{code}\n```"] if code else [])])


@pytest.mark.parametrize(
    ("name", "table"),
    [
        ("reference/commands.md", command_reference()),
        ("reference/configuration.md", settings_table()),
        ("reference/metrics.md", metric_tables()),
    ],
    ids=["commands", "configuration", "metrics"],
)
def test_generated_sections_are_up_to_date(name: str, table: str) -> None:
    file = DOCS / name
    before, _, rest = file.read_text().partition(BEGIN)
    shown, _, after = rest.partition(END)
    if os.environ.get("UPDATE_DOCS"):
        file.write_text(f"{before}{BEGIN}{table}{END}{after}")
        shown = table
    assert shown == table, f"run UPDATE_DOCS=1 pytest {__file__}"


def test_every_kind_of_finding_is_documented() -> None:
    section = (DOCS / "reference/commands.md").read_text().partition("## Kinds of findings")[2]

    documented = re.findall(r"^\| `([a-z-]+)` \|", section.partition("\n## ")[0], re.MULTILINE)

    assert documented == [kind.value for kind in FindingKind]
