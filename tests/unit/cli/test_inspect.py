"""Tests for ``onenth verify`` and ``explain`` on iptables dumps, and for CLI help.

A *finding* is a problem that ``verify`` reports. ``VALID_DUMP`` holds correct rules for five
Services in the namespace ``shop``: web, api, dns, empty and sticky.

``manifests()`` writes manifests for shop/web only, with three endpoints on node-b.
``agent_flags()`` makes a command read them as if it ran on node-a. ``sample_store()`` returns the
five Services *except* those passed to it, so ``sample_store("web")`` omits shop/web.
"""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click
import pytest
import yaml

from agent.cli.main import COMMANDS, load_command
from agent.config.click_options import SETTINGS
from tests.support.commands import VALID_DUMP, agent_flags, manifests, onenth
from tests.support.decoded import service
from tests.support.fakes.dumps import rules_for, sample_store, saved

if TYPE_CHECKING:
    from collections.abc import Sequence


def fits_80_columns(text: str) -> bool:
    return all(len(line) <= 80 for line in text.splitlines())


@pytest.fixture(name="dump")
def _dump(tmp_path: Path) -> str:
    path = tmp_path / "saved.txt"
    path.write_text(VALID_DUMP, "utf-8")
    return str(path)


# verify --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("*nat\nhello\n", "line 2: unexpected 'hello'"),
        (VALID_DUMP[:-20], "it is probably truncated"),
        ("*nat\n:A - [0:0]\n-A A -j\nCOMMIT\n", "line 3: the rule is incomplete after '-j'"),
    ],
)
@pytest.mark.parametrize("command", ["explain"])
def test_invalid_dump_exits_with_status_2(
    command: str, text: str, why: str, tmp_path: Path
) -> None:
    """Every command reports the line and the reason."""
    target = ["shop/web"] if command == "explain" else []
    flags = agent_flags(manifests(tmp_path / "m"))
    result = onenth(command, *target, "--from-file", "-", *flags, stdin=text)

    assert result.exit_code == 2
    assert "cannot inspect the rules: standard input: " in result.output
    assert why in result.output


# explain -------------------------------------------------------------------------------------


def test_a_service_is_explained_as_a_tree(dump: str) -> None:
    """The tree shows the matching rules, probabilities as fractions, and each branch's outcome."""
    result = onenth("explain", "shop/web", "--from-file", dump, "--from", "outside")
    text = result.output.replace(dump, "saved.txt")

    assert result.exit_code == 0
    assert fits_80_columns(text)
    assert "shop/web:http = 10.96.0.1:80/tcp, from outside (203.0.113.7)" in text
    assert "also reachable at node port 30080/tcp" in text
    assert "PREROUTING, table nat\n" in text
    assert text.count("  probability 1/3\n") == 3
    assert "  KUBE-MARK-MASQ rule 1: mark becomes 0x4000" in text
    assert "--probability 1/2" in text
    assert "0.5" not in text
    assert text.count("1/3  passes to 10.64.") == 3
    assert "masqueraded" in text.splitlines()[-2]


def test_explain_shows_affinity_in_one_line(dump: str) -> None:
    result = onenth("explain", "shop/sticky", "--from-file", dump)

    assert (
        "  if session affinity applies (10800 s): the client's previous endpoint\n" in result.output
    )


def test_explain_shows_the_rule_that_drops(dump: str) -> None:
    result = onenth("explain", "198.51.100.2:80", "--from-file", dump)

    assert "  is dropped by filter KUBE-PROXY-FIREWALL rule 1" in result.output
    assert "shop/api:http traffic not accepted by" in result.output


def test_explain_treats_a_number_as_a_node_port(dump: str) -> None:
    """By default, the client is outside the cluster and the protocol is taken from the rules."""
    result = onenth("explain", "30080", "--from-file", dump)

    assert "shop/web:http = node port 30080/tcp, from outside" in result.output
    assert "1/3  passes to" in result.output


@pytest.mark.parametrize("sender", ["pod", "node", "outside", "10.64.0.1", "192.0.2.10"])
def test_explain_traces_every_kind_of_client(dump: str, sender: str) -> None:
    result = onenth(
        *("explain", "shop/web:http", "--from-file", dump, "--from", sender, "-o", "json"),
        *("--node-address", "192.0.2.10"),
    )
    (report,) = json.loads(result.stdout)

    outcomes = report["trace"]["outcomes"]
    assert [outcome["probability"] for outcome in outcomes] == ["1/3"] * 3
    masqueraded = {outcome["masqueraded"] for outcome in outcomes}
    assert (
        masqueraded
        == {
            "pod": {False},
            "node": {True},
            "outside": {True},
            "10.64.0.1": {True, False},
            "192.0.2.10": {True},
        }[sender]
    )


def test_explain_reports_an_assumed_node_address(dump: str) -> None:
    """A dump doesn't contain the node's IP, so ``explain`` assumes one and says how to set it."""
    target = ("explain", "shop/web:http", "--from", "node")
    assumed = onenth(*target, "--from-file", "-", stdin=VALID_DUMP)
    given = onenth(
        *("explain", "shop/web:http", "--from-file", dump, "--from", "192.0.2.10"),
        *("--node-address", "192.0.2.10"),
    )

    assert "The node's source address is assumed" in assumed.output
    assert "--node-address ADDR --from ADDR" in " ".join(assumed.output.split())
    assert "from this node (192.0.2.10)" in given.output
    assert "assumed" not in given.output
    assert fits_80_columns(assumed.output)


def test_explain_shows_why_a_service_has_no_endpoints(tmp_path: Path) -> None:
    """The rules only show a REJECT; the EndpointSlice reveals that no endpoint is ready."""
    flags = agent_flags(manifests(tmp_path / "m", ready=(False, False, False)))
    rendered = onenth("render", *flags, "--family", "IPv4").output
    result = onenth("explain", "shop/web", "--from-file", "-", *flags, stdin=rendered)

    assert "  is rejected by filter KUBE-SERVICES rule 1" in result.output
    assert "No endpoint: 3 endpoints are not ready" in result.output


def test_explain_reports_a_port_name_mismatch(tmp_path: Path) -> None:
    """The output lists both the Service's and the EndpointSlices' port names for comparison."""
    ports = [{"name": "web", "port": 80}, {"name": "admin", "port": 81}]
    flags = agent_flags(manifests(tmp_path / "m", ports=ports))
    rendered = onenth("render", *flags, "--family", "IPv4").stdout
    result = onenth("explain", "shop/web:web", "--from-file", "-", *flags, stdin=rendered)

    assert (
        "No endpoint: no EndpointSlice has the port web/tcp. The Service's ports are"
        " admin/tcp, web/tcp; its EndpointSlices have http/tcp"
    ) in " ".join(result.output.split())


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"clusterIP": "None", "type": "ClusterIP"}, "it is headless"),
        ({"clusterIP": None}, "it has no cluster IP yet"),
        ({"clusterIP": None, "type": "ExternalName"}, "it is an ExternalName Service"),
    ],
)
def test_a_service_without_a_cluster_ip_is_explained(
    tmp_path: Path, dump: str, spec: dict[str, str | None], reason: str
) -> None:
    directory = manifests(tmp_path / "m")
    headless = {"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "a", "name": "b"}}
    text = yaml.safe_dump({**headless, "spec": {"ports": [{"port": 80}], **spec}})
    (tmp_path / "m" / "headless.yaml").write_text(text, "utf-8")
    result = onenth("explain", "a/b", "--from-file", dump, *agent_flags(directory))

    assert result.exit_code == 1
    assert f"According to the manifests, {reason}" in " ".join(result.output.split())


def test_no_other_name_is_suggested_for_a_headless_service(tmp_path: Path, dump: str) -> None:
    """A headless Service has no rules, but its name isn't a typo: "did you mean" would mislead."""
    directory = manifests(tmp_path / "m")
    metadata = {"namespace": "shop", "name": "web-h"}
    headless = {"kind": "Service", "metadata": metadata, "spec": {"clusterIP": "None"}}
    (tmp_path / "m" / "headless.yaml").write_text(yaml.safe_dump(headless), "utf-8")

    result = onenth("explain", "shop/web-h", "--from-file", dump, *agent_flags(directory))

    assert "Error: no rules found for shop/web-h\nAccording to" in result.output


def test_explain_shows_why_a_local_policy_drops(tmp_path: Path) -> None:
    """The rules are for node-a, but all three endpoints are on node-b."""
    flags = agent_flags(manifests(tmp_path / "m", internalTrafficPolicy="Local"))
    rendered = onenth("render", *flags, "--family", "IPv4").output
    result = onenth("explain", "shop/web", "--from-file", "-", *flags, stdin=rendered)

    assert "  is dropped by" in result.output
    assert "internalTrafficPolicy is Local, and none of its 3 endpoints is on node-a" in " ".join(
        result.output.split()
    )


def test_unknown_target_exits_with_status_1_and_a_suggestion(dump: str) -> None:
    result = onenth("explain", "shop/wab", "--from-file", dump)

    assert result.exit_code == 1
    assert "no rules found for shop/wab\nDid you mean" in result.output


def test_connect_cannot_be_used_with_a_dump(dump: str) -> None:
    """``--connect`` opens real connections, which could reach the wrong hosts.

    A dump may come from another network, so its endpoint IPs may belong to unrelated hosts here.
    """
    result = onenth("explain", "shop/web", "--from-file", dump, "--connect")

    assert result.exit_code == 2
    assert "omit --from-file" in result.output


def test_a_target_without_rules_has_a_result_in_json(dump: str) -> None:
    """Scripts can tell "no rules" from a failed command without parsing an error message."""
    result = onenth("explain", "shop/wab", "--from-file", dump, "-o", "json")

    (report,) = json.loads(result.stdout)
    assert (report["type"], report["has_rules"], report["result"]) == ("no-rules", False, "fails")
    assert result.exit_code == 1


def test_explain_suggests_a_service_of_the_same_name_in_another_namespace(dump: str) -> None:
    """``explain web`` means default/web, but only shop/web exists."""
    result = onenth("explain", "web", "--from-file", dump)

    assert "no rules found for default/web\nDid you mean shop/web?" in result.output


def test_explain_reports_a_service_that_is_only_in_the_manifests(tmp_path: Path) -> None:
    flags = agent_flags(manifests(tmp_path / "m"))
    without = saved(rules_for(sample_store("web")))
    result = onenth("explain", "shop/web", "--from-file", "-", *flags, stdin=without)

    assert result.exit_code == 1
    output = " ".join(result.output.split())
    assert "According to the manifests, shop/web:http should have IPv4 rules" in output
    assert "IPv6" not in output


@pytest.mark.parametrize("target", ["shop/web", "30080", "10.96.0.1:80"])
def test_explain_reports_that_no_service_rules_exist(target: str) -> None:
    result = onenth("explain", target, "--from-file", "-", stdin="*nat\n:INPUT ACCEPT\nCOMMIT\n")

    assert result.exit_code == 1
    output = " ".join(result.output.split())
    assert "there are no Service proxy rules in IPv4, standard input" in output
    assert fits_80_columns(result.output)


def test_explain_recognizes_the_address_of_an_endpoint(dump: str) -> None:
    """No rule matches an endpoint's address, so the output lists the Services that use it."""
    result = onenth("explain", "10.64.0.1:8080", "--from-file", dump)

    assert result.exit_code == 1
    output = " ".join(result.output.split())
    assert "It is an endpoint of shop/api:http, shop/sticky:http, shop/web:http" in output
    assert "It is an endpoint" not in onenth("explain", "10.64.0.1:1", "--from-file", dump).output


@pytest.mark.parametrize("target", ["10.96.0.99:80", "[fd00::1]:80", "30099", "10.96.0.1:81"])
def test_unknown_address_exits_with_status_1(dump: str, target: str) -> None:
    """No Service uses the address, but ``explain`` still traces the packet through the rules."""
    result = onenth("explain", target, "--from-file", dump)

    assert result.exit_code == 1
    assert "1  passes to its original destination" in result.output
    assert "No Service has a rule for" in result.output


def test_explain_reports_an_address_that_is_only_in_the_manifests(tmp_path: Path) -> None:
    """If an address has no rules, ``explain`` looks up its Service in the manifests.

    An address that isn't in the manifests either is reported as unused.
    """
    flags = agent_flags(manifests(tmp_path / "m"))
    without = saved(rules_for(sample_store("web")))

    for target in ("10.96.0.1:80", "30080"):
        result = onenth("explain", target, "--from-file", "-", *flags, stdin=without)
        output = " ".join(result.output.split())
        assert result.exit_code == 1
        assert "According to the manifests, shop/web:http should have IPv4 rules" in output
    result = onenth("explain", "10.96.0.1:81", "--from-file", "-", *flags, stdin=without)
    assert "According to the manifests, no Service uses it" in result.output


def test_node_port_with_an_address_needs_the_node_address_option(dump: str) -> None:
    """From a dump alone, ``explain`` can't tell that 192.0.2.10 is one of the node's IPs."""
    target = ("explain", "192.0.2.10:30080", "--from-file", dump)
    without_address, with_address = onenth(*target), onenth(*target, "--node-address", "192.0.2.10")

    assert without_address.exit_code == 1
    assert "set --node-address 192.0.2.10" in " ".join(without_address.output.split())
    assert with_address.exit_code == 0
    assert "shop/web:http = 192.0.2.10:30080/tcp" in with_address.output


def test_explain_lists_the_source_ranges_for_a_blocked_client(dump: str) -> None:
    blocked, allowed = (
        onenth("explain", "198.51.100.2:80", "--from", sender, "--from-file", dump)
        for sender in ("203.0.113.9", "192.0.2.9")
    )

    assert "203.0.113.9 is outside the source ranges: 192.0.2.0/24" in blocked.output
    assert "source ranges" not in allowed.output


def test_explain_lists_the_ports_if_the_port_is_unknown(tmp_path: Path, dump: str) -> None:
    flags = agent_flags(manifests(tmp_path / "m"))
    result = onenth("explain", "shop/web:https", "--from-file", dump, *flags)

    assert result.exit_code == 1
    assert "it has no port https; its ports: http (80)" in result.output


@pytest.fixture(name="dns")
def _dns(tmp_path: Path) -> str:
    """Write a dump in which the Service shop/dns has ambiguous ports, and return its path.

    Port 53 exists for both UDP and TCP, and "9153" is one port's name and another port's number.
    """
    store = sample_store()
    ports = [
        {"name": "dns", "port": 53, "protocol": "UDP"},
        {"name": "dns-tcp", "port": 53},
        {"name": "9153", "port": 80},
        {"name": "metrics", "port": 9153},
    ]
    store.replace_services([service("dns", "10.96.0.5", ports=ports)])
    path = tmp_path / "dns.txt"
    path.write_text(saved(rules_for(store)), "utf-8")
    return str(path)


@pytest.mark.parametrize(
    "argv",
    [
        ("shop/dns",),
        ("svc/dns", "-n", "shop"),
        ("dns", "--namespace=shop"),
        ("dns.shop",),
        ("dns.shop.svc.cluster.local",),
        ("10.96.0.5",),
    ],
)
def test_a_target_without_a_port_means_all_ports(dns: str, argv: Sequence[str]) -> None:
    """Every port of the Service is explained, whether the target is its name, DNS name or IP."""
    result = onenth("explain", *argv, "--from-file", dns)

    assert result.output.count(" = 10.96.0.5:") == 4


@pytest.mark.parametrize(
    ("argv", "heading"),
    [
        (("svc/dns:metrics", "-n", "shop"), "shop/dns:metrics = 10.96.0.5:9153/tcp"),
        (("dns.shop.svc:metrics",), "shop/dns:metrics = 10.96.0.5:9153/tcp"),
        (("shop/dns:9153",), "shop/dns:9153 = 10.96.0.5:80/tcp"),
        (("shop/dns:80",), "shop/dns:9153 = 10.96.0.5:80/tcp"),
        (("shop/dns:metrics",), "shop/dns:metrics = 10.96.0.5:9153/tcp"),
        (("shop/dns:53", "--proto", "udp"), "shop/dns:dns = 10.96.0.5:53/udp"),
        (("shop/dns:53", "--proto", "tcp"), "shop/dns:dns-tcp = 10.96.0.5:53/tcp"),
        (("shop/dns:dns",), "shop/dns:dns = 10.96.0.5:53/udp"),
    ],
)
def test_port_is_selected_by_name_or_number(dns: str, argv: Sequence[str], heading: str) -> None:
    """Port names take precedence over numbers, and ``--proto`` picks between TCP and UDP."""
    result = onenth("explain", *argv, "--from-file", dns)

    assert result.output.startswith(heading)
    assert result.output.count(" = 10.96.0.5") == 1


def test_port_number_selects_all_of_its_protocols(dns: str) -> None:
    result = onenth("explain", "shop/dns:53", "--from-file", dns)

    assert result.output.count(" = 10.96.0.5") == 2
    assert onenth("explain", "shop/dns:53", "--proto", "sctp", "--from-file", dns).exit_code == 1


def test_unnamed_port_is_selected_by_number(tmp_path: Path) -> None:
    store = sample_store()
    store.replace_services([service("web", "10.96.0.1", ports=[{"port": 80}])])
    path = tmp_path / "saved.txt"
    path.write_text(saved(rules_for(store)), "utf-8")
    result = onenth("explain", "shop/web:80", "--from-file", str(path))

    assert result.output.startswith("shop/web = 10.96.0.1:80/tcp")
    assert "no rules found for" in onenth("explain", "shop/web:81", "--from-file", str(path)).output


def test_explain_reports_a_port_number_that_is_only_in_the_manifests(tmp_path: Path) -> None:
    path = tmp_path / "saved.txt"
    path.write_text(saved(rules_for(sample_store("web"))), "utf-8")
    flags = agent_flags(manifests(tmp_path / "m"))
    result = onenth("explain", "shop/web:80", "--from-file", str(path), *flags)

    assert result.exit_code == 1
    assert "shop/web:http should have IPv4 rules" in " ".join(result.output.split())


@pytest.mark.parametrize(
    "target", ["svc/", "a/b/c", "1.2.3.4:0", "1.2.3.4:", "70000", "1.2.3.4:80/icmp", ""]
)
def test_invalid_target_exits_with_status_2(dump: str, target: str) -> None:
    assert onenth("explain", target, "--from-file", dump).exit_code == 2


def test_client_address_of_the_other_family_is_an_error(dump: str) -> None:
    result = onenth("explain", "shop/web", "--from", "2001:db8::1", "--from-file", dump)

    assert result.exit_code == 2
    assert "2001:db8::1 is not an IPv4 address" in result.output


# verify --diff -------------------------------------------------------------------------------


# node name -----------------------------------------------------------------------------------


def add_node(directory: str, name: str) -> None:
    text = yaml.safe_dump({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    Path(directory, "node.yaml").write_text(text, "utf-8")


@pytest.mark.parametrize("command", [("explain", "shop/web")])
def test_unknown_node_name_is_a_warning(
    tmp_path: Path, dump: str, command: tuple[str, ...]
) -> None:
    """If no Node has the given name, a warning explains the effect and suggests ``--node-name``.

    Without ``--node-name``, the name defaults to the hostname, which matches no Node here.
    """
    directory = manifests(tmp_path / "m")
    add_node(directory, "node-a")
    argv = (*command, "--from-file", dump, "--manifests", directory)

    guessed = onenth(*argv)
    wrong = onenth(*argv, "--node-name", "node-b")
    right = onenth(*argv, "--node-name", "node-a")

    output = " ".join(guessed.stderr.split())
    assert output.startswith("warning: there is no Node ")
    assert "which endpoints are local" in output
    assert output.endswith("set --node-name; existing: node-a")
    output = " ".join(wrong.stderr.split())
    assert output.startswith("warning: there is no Node node-b in the manifests, so its zone")
    assert fits_80_columns(guessed.stderr + wrong.stderr)
    assert right.stderr == ""
    assert "warning" not in guessed.stdout


# help and usage errors -----------------------------------------------------------------------


@pytest.mark.parametrize("command", COMMANDS)
def test_each_command_summary_matches_the_first_line_of_its_help(command: str) -> None:
    assert (load_command(command).help or "").startswith(f"{COMMANDS[command]}\n")


@pytest.mark.parametrize("command", COMMANDS)
def test_every_help_has_an_example_and_fits_80_columns(command: str) -> None:
    result = onenth(command, "--help")

    assert result.exit_code == 0
    assert f"Example: onenth {command}" in result.output or "| onenth" in result.output
    assert fits_80_columns(result.output)


def _examples() -> list[str]:
    """Return the arguments after ``onenth`` in every "Example:" line of the commands' help."""
    lines = [
        line.partition("Example: ")[2]
        for command in map(load_command, COMMANDS)
        for line in (command.help or "").splitlines()
        if "Example: " in line
    ]
    return sorted(line.partition("onenth ")[2].partition(" > ")[0] for line in lines)


@pytest.mark.parametrize("example", _examples())
def test_every_example_has_valid_options(example: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.config.loader.read_file", lambda _: ({}, []))
    name, *words = shlex.split(example)
    command = load_command(name)

    with command.make_context(name, words):
        pass


_FILE_ARGUMENTS = ("saved.txt", "render --manifests ./")


@pytest.mark.parametrize(
    "example", [text for text in _examples() if any(word in text for word in _FILE_ARGUMENTS)]
)
def test_file_based_examples_run_successfully(
    example: str, dump: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each help example runs in a directory that contains the dump and manifests it refers to."""
    manifests(tmp_path / "manifests")
    (tmp_path / "saved.txt").write_text(Path(dump).read_text("utf-8"), "utf-8")
    monkeypatch.chdir(tmp_path)

    result = onenth(*shlex.split(example))

    assert result.exit_code == 0, result.output
    assert result.output


def test_a_misspelled_command_gets_a_suggestion() -> None:
    assert "Did you mean 'status'?" in onenth("sttaus").stderr


@pytest.mark.parametrize("command", ["run", "init", "config", "render"])
def test_every_setting_is_listed_under_a_topic(command: str) -> None:
    own_options, _, topics = onenth(command, "--help").output.partition("\nSource of Services:\n")

    assert "--help" in own_options
    assert [key for key, setting in SETTINGS.items() if setting.opts[0] not in topics] == []


def test_command_summaries_are_not_truncated() -> None:
    listed = onenth("--help").output.partition("Commands:\n")[2]

    assert len(listed.splitlines()) == len(COMMANDS)
    assert all(line.endswith(".") and not line.endswith("..") for line in listed.splitlines())


def test_every_option_has_help_text() -> None:
    undocumented = [
        (name, option.opts)
        for name in COMMANDS
        for option in load_command(name).params
        if isinstance(option, click.Option) and not (option.help or option.hidden)
    ]

    assert undocumented == []
