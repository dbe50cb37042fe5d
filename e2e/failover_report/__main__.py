"""``make failover-report``: compare kube-proxy and onenth during rollouts, crashes and outages.

Other load makes requests slow. ``--append`` collects several runs, to get medians and ranges.
"""

import json
import os
import platform
import sys
import time
from pathlib import Path

import click

from e2e.failover_report.load import MeasurementError
from e2e.failover_report.results import Scenario, markdown, targets
from e2e.failover_report.scenarios import SCENARIOS, Run
from e2e.failover_report.testbed import running_testbed
from e2e.framework.kubectl import SYSTEM
from e2e.framework.shell import run
from tests.support import programs


@click.command(context_settings={"show_default": True})
@click.argument("names", nargs=-1, type=click.Choice(list(SCENARIOS)))
@click.option("--rollouts", type=click.IntRange(2), default=10, help="Rollouts per scenario.")
@click.option(
    "--output",
    type=click.Path(file_okay=False, path_type=Path),
    default="e2e-artifacts/failover-report",
    help="Directory for failover-results.json and the logs.",
)
@click.option("--append", is_flag=True, help="Add this run to the results already in --output.")
def main(names: tuple[str, ...], rollouts: int, output: Path, *, append: bool) -> None:
    """Count failed requests with kube-proxy and onenth on a new kind cluster.

    Runs all scenarios by default. Exits with status 1 if a scenario has to be discarded or onenth
    misses a target.
    """
    k6 = programs.find("k6")
    if k6 is None:
        raise click.ClickException("k6 not found: install micromamba and rerun, or put k6 in PATH")
    selected = [name for name in SCENARIOS if name in names or not names]
    output.mkdir(parents=True, exist_ok=True)
    path = output / "failover-results.json"
    scenarios: dict[str, list[Scenario]] = {}
    if append and path.exists():
        scenarios = json.loads(path.read_text("utf-8"))["scenarios"]
    has_discarded = False

    _progress("creating the cluster")
    with running_testbed(output / "diagnostics") as testbed:
        kubectl = testbed.cluster.kubectl
        environment = [
            f"Kubernetes {json.loads(kubectl('get', '--raw', '/version'))['gitVersion']}",
            run(k6, "version").stdout.partition(" (")[0],
            f"Linux {platform.release().partition('-')[0]}",
            f"{os.cpu_count()} cores",
        ]
        results = {"date": time.strftime("%F"), "environment": environment, "scenarios": scenarios}
        for name in selected:
            _progress(f"running {name}")
            try:
                result = SCENARIOS[name](Run(testbed, output / name, rollouts))
                scenarios.setdefault(name, []).append(result)
            except MeasurementError as error:
                has_discarded = True
                _progress(f"discarding {name}: {error}; make sure that the machine is idle")
            # Save as we go, so that a later error doesn't lose the finished scenarios.
            path.write_text(json.dumps(results, indent=2) + "\n", "utf-8")

        click.echo(markdown(results))
        for level, node in testbed.client_nodes.items():
            if level != "kube-proxy":
                log = kubectl("-n", SYSTEM, "logs", testbed.cluster.agents.on(node).name)
                (output / f"agent-{level}.log").write_text(log, "utf-8")
        _progress(f"wrote {path}; deleting the cluster")

    if has_discarded or not all(target.is_met for target in targets(scenarios)):
        sys.exit(1)


def _progress(message: str) -> None:
    click.echo(f"{time.strftime('%T')} {message}", err=True)


if __name__ == "__main__":
    main()
