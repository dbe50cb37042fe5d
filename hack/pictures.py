"""Regenerate the pictures in docs/pictures. Run it as root, with ``make pictures``.

Terminal screenshots and the status page are captured from real commands in network namespaces. The
failover chart and the results table in docs/performance.md come from
docs/pictures/failover-results.json, a copy of the file that ``make failover-report`` writes.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from agent.diagnostics.testbed.testbed import PORT, Testbed
from e2e.failover_report.results import markdown, median_failed_percent
from tests.support import programs
from tests.support.kubectl_onenth.cases import firewall
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import Scene
from tests.support.report import chromium

ROOT = Path(__file__).resolve().parent.parent
PICTURES = ROOT / "docs/pictures"
MANIFESTS = "--manifests docs/try/cluster.yaml --node-name node-1 --cluster-cidr 10.64.0.0/16"
#: Shell commands that make an empty network namespace look like a node, by giving it an interface
#: and a default route and enabling IP forwarding.
ADD_ROUTE = (
    "ip link add eth0 type veth peer wire; ip link set wire up; ip link set eth0 up;"
    " ip address add 192.0.2.10/24 dev eth0; ip route add default dev eth0;"
    " sysctl --quiet --write net.ipv4.ip_forward=1"
)
#: Shell commands that set up a node and load its Service and failover rules. Use ``format()`` to
#: fill in the options for ``onenth render``.
LOAD_RULES = (
    f"{ADD_ROUTE}; onenth render --family IPv4 {{0}} | iptables-nft-restore;"
    " onenth render --family IPv4 {0} --failover-table | nft --file -"
)
#: Maps each terminal screenshot's name to (command shown at the prompt, command actually run).
TERMINALS = {
    "demo": ("make demo", "onenth demo"),
    "explain": (
        "onenth explain demo/hello",
        f"{LOAD_RULES.format(MANIFESTS)}; onenth explain demo/hello",
    ),
}
PLUGIN_COMMAND = "kubectl onenth explain svc/web -n shop --connect"
#: Maps each Service port in the status page screenshot to (endpoint count, connections to open).
SERVICES = {
    "shop/web:http": (3, 3000),
    "shop/cart:http": (5, 2000),
    "shop/search:grpc": (12, 2400),
    "monitoring/prometheus:web": (1, 90),
    "kube-system/dns:dns-tcp": (2, 640),
    "shop/orders:http": (4, 1200),
}
FONT = 'font-family="sans-serif" font-size="13"'
#: The failover chart's headings, keyed by scenario, client and onenth's level, as named in
#: failover-results.json.
FAILOVER_HEADINGS = {
    ("crash", "new-connection", "eject"): "Pods crash: new connections",
    ("power-failure", "new-connection", "eject"): "A node dies: new connections",
    ("power-failure", "http2", "full"): "A node dies: open HTTP/2 connections",
}
FAILOVER_FOOTNOTES = (
    "* At the opt-in level full. By default, these gain nothing.",
    "Measured on kind. A node is dead for two minutes.",
)
#: Each bar's label and color, keyed by proxy name in failover-results.json.
FAILOVER_BARS = {
    "kube-proxy": ("kube-proxy", "#9aa1ab"),
    "eject": ("onenth", "#2f6fb7"),
    "full": ("onenth *", "#2f6fb7"),
}


def run_in_new_netns(command: str) -> str:
    """Run a shell command in a new network namespace, and return its colored output."""
    environment = {
        **os.environ,
        "PATH": f"{ROOT / '.venv/bin'}:{os.environ['PATH']}",
        "FORCE_COLOR": "1",
    }
    argv = ["/usr/bin/unshare", "--net", "sh", "-c", command]
    return subprocess.check_output(argv, cwd=ROOT, env=environment, text=True)


def plugin_output() -> str:
    """Run ``PLUGIN_COMMAND`` on three nodes, one of which has a firewall, and return its output."""
    scene = Scene()
    firewall(scene, 3, "forward priority 10", "tcp dport 8080 drop")
    with tempfile.TemporaryDirectory() as directory, OverlayCluster(Path(directory)) as cluster:
        cluster.build()
        with cluster.running(scene):
            return kubectl_onenth(cluster.api, *PLUGIN_COMMAND.split()[2:], FORCE_COLOR="1").stdout


def terminal(shown: str, output: str, prompt: str = "#") -> str:
    """Return an SVG of a terminal that displays the command ``shown``, followed by ``output``."""
    with Path(os.devnull).open("w", encoding="utf-8") as nowhere:
        console = Console(record=True, width=90, file=nowhere, force_terminal=True)
        console.print(Text(f"{prompt} {shown}", style="bold"))
        console.print(Text.from_ansi(output.rstrip()))
        svg = console.export_svg(title="", theme=MONOKAI, unique_id="terminal")
    # Strip rich's @font-face rules, so that the SVG doesn't load fonts from a third-party server.
    return re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)


def status_page() -> bytes:
    """Return a PNG screenshot of the agent's /statusz page.

    Starts an agent and sends traffic to ``SERVICES`` first, so that the page has data to show.
    """
    objects: list[dict[str, Any]] = []
    with Testbed(pods=12) as testbed, tempfile.TemporaryDirectory() as directory:
        for number, (service, (size, _)) in enumerate(SERVICES.items(), 1):
            namespace, name, port = re.split("[/:]", service)
            metadata = {"namespace": namespace, "name": name}
            ports = [{"name": port, "port": 80, "targetPort": PORT}]
            labels = {"kubernetes.io/service-name": name}
            objects += [
                {"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                 "spec": {"clusterIP": f"10.96.0.{number}", "ports": ports}},
                {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                 "metadata": metadata | {"labels": labels}, "addressType": "IPv4",
                 "ports": [{"name": port, "port": PORT}],
                 "endpoints": [{"addresses": [pod.ips[0]]} for pod in testbed.pods[:size]]},
            ]  # fmt: skip
        Path(directory, "services.json").write_text(json.dumps({"kind": "List", "items": objects}))
        command = [sys.executable, "-m", "agent", "run", "--node-name", "node-1"]
        command += ["--manifests", directory, "--cluster-cidr", "10.64.0.0/16"]
        # Don't let the agent change the conntrack limit, which all namespaces share with the host.
        command += ["--conntrack-max-per-core", "0"]
        testbed.start(testbed.node, command, stdout=subprocess.DEVNULL)
        testbed.serve()
        while testbed.node.run([*command[:3], "status", "--probe=readyz"], check=False).returncode:
            time.sleep(0.5)
        for number, (_, count) in enumerate(SERVICES.values(), 1):
            testbed.connect(testbed.client, f"10.96.0.{number}", 80, count=count)
            testbed.start_client(
                testbed.client, f"10.96.0.{number}", 80, count=count // 40, hold=True
            )
        return testbed.node.call(_screenshot)


def _screenshot() -> bytes:
    with chromium.open_page("http://127.0.0.1:10249/statusz", height=690) as page:
        page.locator("#list a").first.wait_for()
        return page.screenshot()


def failover_chart(results: dict[str, Any]) -> str:
    """Return an SVG bar chart of the median percentage of failed requests with each proxy.

    All bars use the same scale. The chart is narrow enough to be read on a phone.
    """
    failed = {
        (scenario, client, proxy): median_failed_percent(
            results["scenarios"][scenario], proxy, client
        )
        for scenario, client, level in FAILOVER_HEADINGS
        for proxy in ("kube-proxy", level)
    }
    regular = 'font-family="sans-serif" font-size="17"'
    bold = 'font-family="sans-serif" font-weight="bold"'

    y = 34
    parts = [f'<text x="16" y="{y}" {bold} font-size="21">Failed requests (fewer is better)</text>']
    for (scenario, client, level), heading in FAILOVER_HEADINGS.items():
        y += 44
        parts.append(f'<text x="16" y="{y}" {bold} font-size="17">{heading}</text>')
        for proxy in ("kube-proxy", level):
            label, color = FAILOVER_BARS[proxy]
            y += 28
            percent = failed[scenario, client, proxy]
            width = round(2 + 240 * percent / max(failed.values()), 1)
            parts += [
                f'<text x="16" y="{y}" {regular}>{label}</text>',
                f'<rect x="124" y="{y - 17}" width="{width}" height="22" fill="{color}"/>',
                f'<text x="{132 + width:.1f}" y="{y}" {regular}>{_percent(percent)}</text>',
            ]
    y += 18
    for footnote in FAILOVER_FOOTNOTES:
        y += 18
        parts.append(f'<text x="16" y="{y}" {FONT} fill="#555">{footnote}</text>')
    return _svg(parts, 440, y + 16)


def _percent(value: float) -> str:
    """Format a percentage like 25%, 2.3% or 0.03%."""
    return f"{value:.2g}%" if value >= 1 else f"{value:.1g}%"


def publish_failover_results() -> None:
    """Regenerate the README's failover chart and the tables in docs/performance.md."""
    results = json.loads((PICTURES / "failover-results.json").read_text("utf-8"))
    (PICTURES / "failover-results.svg").write_text(failover_chart(results), "utf-8")

    page = ROOT / "docs/performance.md"
    before, _, after = re.split("<!-- results:(?:start|end) -->", page.read_text("utf-8"))
    tables = f"<!-- results:start -->\n\n{markdown(results)}\n<!-- results:end -->"
    page.write_text(before + tables + after, "utf-8")


def _svg(parts: list[str], width: int, height: int) -> str:
    body = "\n".join(parts)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}">\n'
        f'<rect width="100%" height="100%" fill="white"/>\n{body}\n</svg>\n'
    )


def main() -> int:
    """Regenerate the pictures, and return the exit status."""
    publish_failover_results()
    if os.geteuid() != 0:
        sys.stderr.write("cannot create network namespaces for the screenshots: run as root\n")
        return 3
    for name, (shown, command) in TERMINALS.items():
        output = run_in_new_netns(command)
        (PICTURES / f"{name}.svg").write_text(terminal(shown, output), "utf-8")
    (PICTURES / "plugin.svg").write_text(terminal(PLUGIN_COMMAND, plugin_output(), "$"), "utf-8")
    if programs.find("chromium"):
        (PICTURES / "statusz.png").write_bytes(status_page())
    else:
        sys.stderr.write(f"skipping statusz.png, which {programs.how_to_install('chromium')}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
