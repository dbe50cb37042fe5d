"""Extract the shell commands from README.md and docs/, so that tests can check that they work.

Where a command is tested depends on what it needs:

- onenth itself and read-only tools: ``tests/extended/kernel/diagnostics/test_doc_commands.py``.
- The kubectl plugin: ``tests/extended/kubectl_onenth/test_plugin_docs.py``.
- The installation guides, on simulated nodes: ``tests/extended/deploy/guides``.
- Host firewalls: ``tests/extended/kernel/proxy/neighbors``.
- Commands that need a real cluster: ``e2e/extended/test_make_kind.py``,
  ``e2e/test_getting_started.py``,
  ``e2e/test_migration.py`` and ``e2e/test_documented.py``.
- Everything else: ``e2e/test_documented_host.py``.
"""

import fnmatch
import re
from typing import NamedTuple

from tests.support.paths import ROOT

#: The pages for operators. Commands in the contributor docs aren't extracted.
PAGES = [
    ROOT / "README.md",
    ROOT / "SECURITY.md",
    *sorted(ROOT.glob("docs/**/*.md")),
]
FIREWALLS_PAGE = "docs/install.md"
#: tests/extended/kernel/diagnostics/test_doc_commands.py runs the commands that start with these
#: programs.
RUN = ("onenth", "python", "iptables", "iptables-save", "nft", "ss")
#: Inline code in prose counts as a command if it starts with a program listed here or in ``RUN``.
_PROGRAMS = (
    "kubectl", "helm", "make", "docker", "kind", "minikube", "kubeadm", "apt", "python3", "ln",
    "cp", "systemctl", "modprobe",
)  # fmt: skip
#: Commands that tests/extended/kernel/cli/test_try_script.py and test_demo.py run.
RUN_ELSEWHERE = ("hack/try.sh", "ip netns exec onenth-try", "onenth demo")
#: Placeholders that mark a usage line or an abbreviated command, neither of which can be run.
_INCOMPLETE = re.compile(r"\[OPTIONS\]|\.\.\.|COMMAND")
#: Captures a ``$ command`` line, including backslash continuations, and the output below it.
_EXAMPLE = re.compile(r"^\$ ((?:\\\n|.)*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_INLINE = "|".join(map(re.escape, (*RUN, *_PROGRAMS)))


class Example(NamedTuple):
    """A command exactly as it appears in the docs, and the lines of output shown below it."""

    command: str
    output: list[str]

    @property
    def normalized(self) -> str:
        """The command as it appears in ``COMMANDS``: on one line, without any comment."""
        return _normalize(self.command.replace("\\\n", " "))


def read_examples(page: str, heading: str) -> list[Example]:
    """Return the examples in the console blocks between a heading and the next one."""
    section = (ROOT / page).read_text("utf-8").split(f"# {heading}\n")[1].split("\n##")[0]
    blocks = "".join(re.findall(r"```console\n(.*?)```", section, re.DOTALL))
    return [Example(command, output.splitlines()) for command, output in _EXAMPLE.findall(blocks)]


def _read_all_commands() -> list[str]:
    """Return the sorted, unique commands in the console blocks and inline code of ``PAGES``."""
    commands: set[str] = set()
    mentions: set[str] = set()
    for page in PAGES:
        text = page.read_text("utf-8").replace("\\\n", " ")
        for block in re.findall(r"```console\n(.*?)```", text, re.DOTALL):
            commands |= set(re.findall(r"^ *[$#] (.*)", block, re.MULTILINE))
        prose = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
        mentions |= set(re.findall(rf"`((?:{_INLINE}) [^`]*)`", prose))
    plain = {_normalize(command) for command in commands}
    # Inline code such as "onenth explain" often just names a command, and isn't meant to be run.
    # Skip it if a command in a console block starts with the same words.
    names = {name for name in mentions if any(f"{c} ".startswith(f"{name} ") for c in plain)}
    mentions = {name for name in mentions - names if not _INCOMPLETE.search(name)}
    return sorted(plain | mentions)


def _read_blocks(page: str, heading: str) -> list[list[str]]:
    """Return the verbatim commands in a section of a page, as one list per console block."""
    text = (ROOT / page).read_text("utf-8")
    section = text.split(f"# {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    return [re.findall(r"^\$ ((?:.*\\\n)*.*)", block, re.MULTILINE) for block in blocks]


def _normalize(command: str) -> str:
    """Strip shell comments and collapse whitespace."""
    return " ".join(re.sub(r"\s+#.*", "", command).split())


def find_command(pattern: str) -> str:
    """Return the one documented command that matches a glob pattern, such as ``docker push *``."""
    matches = fnmatch.filter(COMMANDS, pattern)
    assert len(matches) == 1, f"{pattern!r} must match one documented command: {matches}"
    return matches[0]


def yaml_example(page: str, word: str) -> str:
    """Return the one YAML code block on ``page`` that contains ``word``."""
    text = (ROOT / page).read_text("utf-8")
    blocks: list[str] = re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)
    (example,) = [block for block in blocks if word in block]
    return example


def in_pod(command: str) -> str:
    """Strip the ``kubectl exec`` prefix, if any, from a command that runs in the agent's pod."""
    return re.sub(r"^kubectl -n kube-system exec \S+ -- ", "", command)


def is_run(command: str) -> bool:
    """Return whether ``tests/extended/kernel/diagnostics/test_doc_commands.py`` covers the command.

    That includes pipelines that feed another program's output into onenth.
    """
    return in_pod(command).split()[0] in RUN or "| onenth" in command


#: The commands of the README's kind walkthrough, as one list per console block.
TRIAL_STEPS = _read_blocks("README.md", "Try it on kind")
#: Follow-up commands that run on the kind cluster created by ``TRIAL_STEPS``.
KILL_SERVER_STEPS = _read_blocks("docs/get-started.md", "Kill a server")
#: Every documented command that e2e/extended/test_make_kind.py runs.
TRY_ON_KIND = [
    _normalize(command.replace("\\\n", " "))
    for step in (*TRIAL_STEPS, *KILL_SERVER_STEPS)
    for command in step
]
(SEE_IT_WORK,) = _read_blocks("docs/get-started.md", "See it work")
#: The commands that tests/extended/kernel/proxy/neighbors runs, with its own values for the
#: variables.
FIREWALL_COMMANDS = [
    example.normalized
    for heading in (
        *("Host firewalls", "firewalld", "ufw"),
        *("netfilter-persistent", "iptables-services", "nftables"),
    )
    for example in read_examples(FIREWALLS_PAGE, heading)
]
COMMANDS = [command for command in _read_all_commands() if not command.startswith(RUN_ELSEWHERE)]
PLUGIN_COMMANDS = [command for command in COMMANDS if command.startswith("kubectl onenth ")]
#: tests/extended/deploy/test_release.py runs this command with a local chart archive instead of the
#: OCI URL.
INSTALL_RELEASE = find_command("helm * oci://*")
#: The same module runs this command in a directory that has the release's wheel.
INSTALL_PLUGIN = find_command("* uv tool install *")
