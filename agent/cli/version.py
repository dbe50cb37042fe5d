"""``onenth version``: print the version information to include in a bug report."""

import os
import platform
from importlib import metadata

import click

from agent.build import build_version
from agent.cli.common import output_option, print_result
from agent.linux.subprocess_runner import SubprocessRunner
from agent.modes import all_modes
from agent.proxy.config.click_options import default_config

_LIBRARIES = (
    "aiohttp",
    "kubernetes",
    "msgspec",
    "prometheus-client",
    "pyroute2",
    "python-iptables",
    "structlog",
)


@click.command
@output_option
def version(output: str) -> None:
    """Print the versions of onenth, Python, tools and libraries.

    onenth's has its commit after the "+".

    \b
    Example: onenth version -o json
    """
    versions = {
        "onenth": build_version(),
        "python": platform.python_version(),
        "kernel": os.uname().release,
    }
    for mode in all_modes(default_config(), SubprocessRunner()):
        versions |= {program: number or "absent" for program, number in mode.versions().items()}
    versions |= {name: _library_version(name) for name in _LIBRARIES}
    print_result(output, versions, (f"{name} {number}" for name, number in versions.items()))


def _library_version(name: str) -> str:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:  # the plugin is installed without python-iptables
        return "absent"
