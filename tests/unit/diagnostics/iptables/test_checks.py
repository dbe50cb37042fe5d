"""Tests for the problems (*findings*) that ``onenth verify`` reports in iptables rules.

Most tests break a correct ``iptables-save`` dump of a few sample Services. If ``verify`` is given
the desired rules, it compares the dump with them. Otherwise, it checks that the dump's rules are
consistent with each other. A *dispatch* rule or chain, such as KUBE-SERVICES, matches packets to
their Service port.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec
import pytest

from agent.config.click_options import default_config
from agent.diagnostics.commands.actual_state import RuleSource
from agent.diagnostics.commands.verify import verify_rules
from agent.diagnostics.iptables.checks import check_other_backend, verify
from agent.diagnostics.iptables.diff import diff
from agent.diagnostics.iptables.tables import read_tables
from agent.modes.iptables.rules import chain_names
from agent.node.findings import Finding, FindingKind
from agent.state.model import Family
from agent.state.store import Store
from tests.parity.written import load_written
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.fakes.dumps import (
    IPS,
    DumpEditor,
    as_dump,
    index_of,
    rules_for,
    sample_store,
    saved,
)
from tests.support.parity_cases import UNORDERED, build

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from agent.diagnostics.iptables.rule_index import RuleIndex
    from agent.modes.iptables.rules.ruleset import Layout, RuleSet

CORRECT_DUMP = saved(rules_for(sample_store()))
#: Cluster states and their rules, written by hand from kube-proxy's documented behavior.
DOCUMENTED_CASES = load_written()

#: The hashes in the chain names of shop/web, shop/api and shop/sticky.
WEB, API, STICKY = "67NZLRHBNDSAWJRO", "RUKNB3TURLFC6SGL", "25FJTMN2OLOPNGWS"
SVC, EXT = f"KUBE-SVC-{WEB}", f"KUBE-EXT-{WEB}"
SEP = "KUBE-SEP-KZ2AHDPWGJUWU6GP"  # shop/web:http at 10.64.0.1:8080


class Fault(NamedTuple):
    """A way to break a dump, and the expected finding.

    Attributes:
        break_it: Edits a correct dump in place. All other fields describe the finding.
        service: The affected Service port, or an empty string if there is no specific one.
        number: The wrong rule's 1-based position in its chain, or 0 if no rule is singled out.
    """

    kind: FindingKind
    break_it: Callable[[DumpEditor], object]
    chain: str
    service: str = ""
    number: int = 0
    table: str = "nat"


def _reorder_forward_jumps(dump: DumpEditor) -> None:
    line = dump.drop("-A FORWARD .*KUBE-PROXY-FIREWALL")
    dump.append(line, "-A FORWARD .*KUBE-FORWARD")


def _move_node_port_jump_first(dump: DumpEditor) -> None:
    dump.insert(dump.drop("-A KUBE-SERVICES .*KUBE-NODEPORTS"), "-A KUBE-SERVICES -d")


def _move_invalid_drop_last(dump: DumpEditor) -> None:
    dump.append(dump.drop("--ctstate INVALID -j DROP"), "-A KUBE-FORWARD .*RELATED")


def _delete_endpoint_chain(dump: DumpEditor) -> None:
    dump.drop(f"^:{SEP}")
    dump.drop_all(f"-A {SEP}")


def _delete_filter_node_ports_chain(dump: DumpEditor) -> None:
    dump.drop("^:KUBE-NODEPORTS", after=r"^\*filter")
    dump.drop_all("--dport 32000")


def _delete_firewall_chain(dump: DumpEditor) -> None:
    dump.drop_all(f"^:KUBE-FW-{API}")
    dump.drop_all(f"-A KUBE-FW-{API}")
    dump.drop(f"-j KUBE-FW-{API}")


def _duplicate_rule(dump: DumpEditor, pattern: str) -> None:
    dump.append(dump.lines[dump.find(pattern)], pattern)


def _change_one_affinity_timeout(dump: DumpEditor) -> None:
    dump.replace("--seconds 10800", "--seconds 60", within=f"-A KUBE-SVC-{STICKY} .*0.2:8080")


def _shadow_output_jump(dump: DumpEditor) -> None:
    """Make the jump from OUTPUT to KUBE-SERVICES unreachable, with a chain that never returns.

    The chain drops some packets, and sends the rest to a second chain that accepts them.
    """
    dump.insert("-A OUTPUT -j ONE", "-A OUTPUT .*KUBE-SERVICES")
    for chain in ("ONE", "OTHER"):
        dump.append(f":{chain} - [0:0]", r"^\*nat")
    dump.insert("-A ONE -s 192.0.2.1/32 -j DROP", "^-A OUTPUT")
    dump.insert("-A ONE -g OTHER", "^-A OUTPUT")
    dump.insert("-A OTHER -j ACCEPT", "^-A OUTPUT")


def _disable_conntrack(dump: DumpEditor) -> None:
    dump.lines += [
        "*raw",
        ":PREROUTING ACCEPT [0:0]",
        ":OTHERS - [0:0]",
        "-A PREROUTING -j OTHERS",
        "-A OTHERS -p udp -m udp --dport 53 -j CT --notrack",
        "-A OTHERS -j CT --notrack",
        "COMMIT",
    ]


FAULTS = {
    "a wrong probability": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("0.33333333349", "0.25000000000", within=f"-A {SVC} .*0.33"),
        SVC,
        "shop/web:http",
        2,
    ),
    "a probability that is not of the form 1/n": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("0.33333333349", "0.41000000000", within=f"-A {SVC} .*0.33"),
        SVC,
        "shop/web:http",
        2,
    ),
    "a last rule with a probability": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            "-j KUBE-SEP-43AHX",
            "-m statistic --mode random --probability 0.5 -j KUBE-SEP-43AHX",
            within=f"-A {SVC} .*KUBE-SEP-43AHX",
        ),
        SVC,
        "shop/web:http",
        4,
    ),
    "a middle rule without a probability": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            "-m statistic --mode random --probability 0.50000000000 ", "", within=f"-A {SVC} .*0.50"
        ),
        SVC,
        "shop/web:http",
        3,
    ),
    "an endpoint selected by two rules": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: d.replace(
            "KUBE-SEP-KEUHPB6KNPQKOBWX", SEP, within=f"-A {SVC} .*KUBE-SEP-KEUHPB6KNPQKOBWX"
        ),
        SVC,
        "shop/web:http",
        3,
    ),
    "a missing endpoint chain": Fault(
        FindingKind.CHAIN_MISSING, _delete_endpoint_chain, SEP, "shop/web:http"
    ),
    "a chain that nothing jumps to": Fault(
        FindingKind.CHAIN_UNEXPECTED,
        lambda d: d.drop(f"-A {SVC} .*-> 10.64.0.1:8080"),
        SEP,
        "shop/web:http",
        1,
    ),
    "no jump from PREROUTING": Fault(
        FindingKind.RULE_MISSING, lambda d: d.drop("-A PREROUTING .*KUBE-SERVICES"), "PREROUTING"
    ),
    "a duplicate jump": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: _duplicate_rule(d, "-A OUTPUT .*KUBE-SERVICES"),
        "OUTPUT",
        number=2,
    ),
    "jumps in the wrong order": Fault(
        FindingKind.RULE_ORDER, _reorder_forward_jumps, "FORWARD", table="filter"
    ),
    "a jump that is not limited to new connections": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("-m conntrack --ctstate NEW ", "", within="-A FORWARD .*KUBE-SERVICES"),
        "FORWARD",
        number=3,
        table="filter",
    ),
    "an ACCEPT before the jumps": Fault(
        FindingKind.JUMP_SHADOWED,
        lambda d: d.insert("-A PREROUTING -j ACCEPT", "-A PREROUTING .*KUBE-SERVICES"),
        "PREROUTING",
        number=1,
    ),
    "a RETURN before the jumps": Fault(
        FindingKind.JUMP_SHADOWED,
        lambda d: d.insert("-A PREROUTING -j RETURN", "-A PREROUTING .*KUBE-SERVICES"),
        "PREROUTING",
        number=1,
    ),
    "a chain before the jumps that never returns": Fault(
        FindingKind.JUMP_SHADOWED, _shadow_output_jump, "OUTPUT", number=1
    ),
    "a rule before the localnet guard": Fault(
        FindingKind.JUMP_SHADOWED,
        lambda d: d.insert("-A KUBE-FIREWALL -j ACCEPT", "-A KUBE-FIREWALL"),
        "KUBE-FIREWALL",
        number=1,
        table="filter",
    ),
    "no connection is tracked": Fault(
        FindingKind.UNTRACKED, _disable_conntrack, "OTHERS", number=2, table="raw"
    ),
    "marks are wiped before packets are masqueraded": Fault(
        FindingKind.MARK_LOST,
        lambda d: d.insert(
            "-A POSTROUTING -j MARK --set-xmark 0x0/0xffffffff", "-A POSTROUTING .*KUBE-POST"
        ),
        "POSTROUTING",
        number=1,
    ),
    "packet marks are overwritten with connection marks": Fault(
        FindingKind.MARK_LOST,
        lambda d: d.append("-A POSTROUTING -j CONNMARK --restore-mark", ":KUBE-PROXY-CANARY"),
        "POSTROUTING",
        number=1,
        table="mangle",
    ),
    "an NFQUEUE rule that may accept everything": Fault(
        FindingKind.JUMP_SHADOWED,
        lambda d: d.insert("-A FORWARD -j NFQUEUE --queue-num 0", "-A FORWARD"),
        "FORWARD",
        number=1,
        table="filter",
    ),
    "a foreign rule in KUBE-FORWARD": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: d.append("-A KUBE-FORWARD -j DROP", "--ctstate INVALID -j DROP"),
        "KUBE-FORWARD",
        number=2,
        table="filter",
    ),
    "an endpoint for some packets only": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            f"-A {SVC}", f"-A {SVC} -s 10.64.0.11/32", within=f"-A {SVC} .*10.64.1.3"
        ),
        SVC,
        "shop/web:http",
        4,
    ),
    "a dispatch rule for some packets only": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("-p tcp", "-i eth9 -p tcp", within="shop/web:http cluster IP"),
        "KUBE-SERVICES",
        "shop/web:http",
        6,
    ),
    "no node port jump": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("-A KUBE-SERVICES .*KUBE-NODEPORTS"),
        "KUBE-SERVICES",
    ),
    "a node port jump that is not last": Fault(
        FindingKind.RULE_ORDER, _move_node_port_jump_first, "KUBE-SERVICES"
    ),
    "two node port jumps": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: _duplicate_rule(d, "-A KUBE-SERVICES .*KUBE-NODEPORTS"),
        "KUBE-SERVICES",
        number=8,
    ),
    "a node port jump for the wrong address type": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("--dst-type LOCAL", "--dst-type UNICAST", within="KUBE-NODEPORTS$"),
        "KUBE-SERVICES",
        number=7,
    ),
    "KUBE-MARK-MASQ sets no mark": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("0x4000/0x4000", "0x0/0x0", within="-A KUBE-MARK-MASQ"),
        "KUBE-MARK-MASQ",
        number=1,
    ),
    "no RETURN for unmarked packets": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("-A KUBE-POSTROUTING .*RETURN"),
        "KUBE-POSTROUTING",
    ),
    "no MASQUERADE": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("-A KUBE-POSTROUTING .*MASQUERADE"),
        "KUBE-POSTROUTING",
    ),
    "the wrong mark is masqueraded": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("0x4000/0x4000", "0x80/0x80", within="-A KUBE-POSTROUTING .*RETURN"),
        "KUBE-POSTROUTING",
        number=1,
    ),
    "the wrong mark is accepted": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("0x4000/0x4000", "0x80/0x80", within="-A KUBE-FORWARD .*ACCEPT"),
        "KUBE-FORWARD",
        number=2,
        table="filter",
    ),
    "marked packets are not accepted": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("-A KUBE-FORWARD .*--mark"),
        "KUBE-FORWARD",
        table="filter",
    ),
    "replies are not accepted": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("-A KUBE-FORWARD .*RELATED"),
        "KUBE-FORWARD",
        table="filter",
    ),
    "INVALID packets pass": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("--ctstate INVALID -j DROP"),
        "KUBE-FORWARD",
        table="filter",
    ),
    "INVALID packets are dropped too late": Fault(
        FindingKind.RULE_ORDER, _move_invalid_drop_last, "KUBE-FORWARD", table="filter"
    ),
    "an endpoint chain without DNAT": Fault(
        FindingKind.RULE_MISSING, lambda d: d.drop(f"-A {SEP} .*DNAT"), SEP, "shop/web:http"
    ),
    "an endpoint chain that DNATs only some packets": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("-p tcp", "-d 10.0.0.0/8 -p tcp", within=f"-A {SEP} .*DNAT"),
        SEP,
        "shop/web:http",
        2,
    ),
    "an endpoint chain without the hairpin rule": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop(f"-A {SEP} .*KUBE-MARK-MASQ"),
        SEP,
        "shop/web:http",
    ),
    "another endpoint's packets are marked": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("10.64.0.1/32", "10.64.0.9/32", within=f"-A {SEP} .*KUBE-MARK-MASQ"),
        SEP,
        "shop/web:http",
        1,
    ),
    "an endpoint chain that DNATs to the wrong port": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("10.64.0.1:8080", "10.64.0.1:9090", within=f"-A {SEP} .*DNAT"),
        SEP,
        "shop/web:http",
        2,
    ),
    "a comment that names another endpoint": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("-> 10.64.0.1", "-> 10.64.0.7", within=f"-A {SVC} .*-> 10.64.0.1"),
        SVC,
        "shop/web:http",
        2,
    ),
    "a dispatch rule that jumps to another Service": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            f"KUBE-SVC-{WEB}", f"KUBE-SVC-{STICKY}", within="shop/web:http cluster IP"
        ),
        "KUBE-SERVICES",
        "shop/web:http",
        6,
    ),
    "a dispatch rule whose comment does not match the chain's hash": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: d.replace("shop/web:http", "shop/wab:http", within="-A KUBE-SERVICES .*shop/web"),
        "KUBE-SERVICES",
        "shop/wab:http",
        6,
    ),
    "a dispatch rule that jumps to the wrong kind of chain": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            f"KUBE-EXT-{API}", f"KUBE-SVC-{API}", within="-A KUBE-SERVICES .*external IP"
        ),
        "KUBE-SERVICES",
        "shop/api:http",
        2,
    ),
    "a missing base chain": Fault(
        FindingKind.CHAIN_MISSING,
        _delete_filter_node_ports_chain,
        "KUBE-NODEPORTS",
        table="filter",
    ),
    "a missing canary chain": Fault(
        FindingKind.CHAIN_MISSING,
        lambda d: d.drop("^:KUBE-PROXY-CANARY"),
        "KUBE-PROXY-CANARY",
        table="mangle",
    ),
    "external traffic that falls through": Fault(
        FindingKind.RULE_MISSING, lambda d: d.drop(f"-A {EXT} -j KUBE-SVC"), EXT, "shop/web:http"
    ),
    "external traffic that is not masqueraded": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop(f"-A {EXT} .*KUBE-MARK-MASQ"),
        EXT,
        "shop/web:http",
    ),
    "external traffic for another Service": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(f"-j KUBE-SVC-{WEB}", f"-j KUBE-SVC-{API}", within=f"-A {EXT} -j"),
        EXT,
        "shop/web:http",
        2,
    ),
    "a firewall that does not drop": Fault(
        FindingKind.RULE_MISSING,
        lambda d: d.drop("-A KUBE-PROXY-FIREWALL .*DROP"),
        "KUBE-PROXY-FIREWALL",
        "shop/api:http",
        table="filter",
    ),
    "a firewall that allows all sources": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("-s 192.0.2.0/24 ", "", within=f"-A KUBE-FW-{API}"),
        f"KUBE-FW-{API}",
        "shop/api:http",
        1,
    ),
    "a missing firewall chain": Fault(
        FindingKind.RULE_UNEXPECTED,
        _delete_firewall_chain,
        "KUBE-PROXY-FIREWALL",
        "shop/api:http",
        1,
        "filter",
    ),
    "an affinity rule that checks another endpoint's list": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            "--name KUBE-SEP-BDH4VBPH4K42ULJU",
            "--name KUBE-SEP-5DP4KT5WVAMEV6AO",
            within=f"-A KUBE-SVC-{STICKY} .*rcheck .*KUBE-SEP-BDH4",
        ),
        f"KUBE-SVC-{STICKY}",
        "shop/sticky:http",
        2,
    ),
    "an endpoint chain that does not record affinity": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace(
            "-m recent --set .* --rsource ", "", within="-A KUBE-SEP-BDH4VBPH4K42ULJU .*DNAT"
        ),
        "KUBE-SEP-BDH4VBPH4K42ULJU",
        "shop/sticky:http",
        2,
    ),
    "inconsistent affinity timeouts": Fault(
        FindingKind.RULE_DIFFERS,
        _change_one_affinity_timeout,
        f"KUBE-SVC-{STICKY}",
        "shop/sticky:http",
        3,
    ),
    "the same dispatch rule twice": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: _duplicate_rule(d, "shop/web:http cluster IP"),
        "KUBE-SERVICES",
        "shop/web:http",
        7,
    ),
    "an address that is both rejected and served": Fault(
        FindingKind.ADDRESS_CONFLICT,
        lambda d: d.replace("10.96.0.4/32", "10.96.0.1/32", within="shop/empty:http"),
        "KUBE-SERVICES",
        "shop/empty:http",
        1,
        "filter",
    ),
    "ACCEPT instead of REJECT": Fault(
        FindingKind.RULE_DIFFERS,
        lambda d: d.replace("REJECT --reject-with .*", "ACCEPT", within="shop/empty:http"),
        "KUBE-SERVICES",
        "shop/empty:http",
        1,
        "filter",
    ),
    "a foreign rule in a Service's chain": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: d.insert(f"-A {SVC} -s 203.0.113.9/32 -j DROP", f"-A {SVC} "),
        SVC,
        "shop/web:http",
        1,
    ),
    "a foreign rule among the dispatch rules": Fault(
        FindingKind.RULE_UNEXPECTED,
        lambda d: d.insert("-A KUBE-SERVICES -d 10.96.0.0/16 -j RETURN", "-A KUBE-SERVICES -d"),
        "KUBE-SERVICES",
        number=1,
    ),
    "a Service chain without endpoints": Fault(
        FindingKind.CHAIN_UNEXPECTED,
        lambda d: d.drop_all(f"-A {SVC} .*->"),
        SEP,
        "shop/web:http",
        1,
    ),
    "marking after the random selection": Fault(
        FindingKind.RULE_ORDER,
        lambda d: d.append(d.drop(f"-A {SVC} .*KUBE-MARK-MASQ"), f"-A {SVC} .*10.64.1.3"),
        SVC,
        "shop/web:http",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_every_fault_is_reported_with_its_location(name: str) -> None:
    """Each fault must be found from the dump alone. It may cause additional findings too."""
    fault = FAULTS[name]
    dump = DumpEditor(CORRECT_DUMP)
    fault.break_it(dump)

    findings = verify(index_of(str(dump)), tcp_be_liberal=False)

    named = [
        (finding.kind, finding.table, finding.chain, finding.service, finding.number)
        for finding in findings
    ]
    assert (fault.kind, fault.table, fault.chain, fault.service, fault.number) in named, findings


def test_foreign_rules_that_match_only_some_packets_are_not_findings() -> None:
    """Docker and firewalls routinely insert their own rules before the jumps to the proxy's chains.

    That is not a problem as long as some packets can still reach those jumps.
    """
    dump = DumpEditor(CORRECT_DUMP)
    for chain in ("USER", "TAKES-SOME", "GIVES-BACK"):
        dump.append(f":{chain} - [0:0]", r"^\*nat")
        dump.insert(f"-A PREROUTING -j {chain}", "-A PREROUTING .*KUBE-SERVICES")
    dump.insert("-A PREROUTING -s 192.0.2.1/32 -j ACCEPT", "-A PREROUTING .*KUBE-SERVICES")
    for rule in (
        "-A USER -j RETURN",
        "-A TAKES-SOME -p udp -j ACCEPT",
        "-A TAKES-SOME -p tcp -g USER",
        "-A TAKES-SOME -j ACCEPT",
        "-A GIVES-BACK -s 192.0.2.0/24 -j RETURN",
        "-A GIVES-BACK -j ACCEPT",
        "-A POSTROUTING -j MARK --set-xmark 0x80/0x80",
        "-A POSTROUTING -m recent --set --name SEEN --rsource -j MARK --set-xmark 0x100/0x100",
        "-A POSTROUTING -j MARK --set-xmark 0x0/0xf0000",
    ):
        dump.insert(rule, "-A POSTROUTING .*KUBE-POSTROUTING")
    dump.append("-A POSTROUTING -j MARK --set-xmark 0x20/0xffffffff", ":KUBE-PROXY-CANARY")
    dump.append("-A POSTROUTING -m mark ! --mark 0x0 -j ACCEPT", ":KUBE-PROXY-CANARY")
    dump.lines += [
        "*raw",
        ":PREROUTING ACCEPT [0:0]",
        "-A PREROUTING -d 169.254.20.10/32 -p udp -m udp --dport 53 -j CT --notrack",
        "-A PREROUTING -m addrtype --dst-type LOCAL -j ACCEPT",
        "COMMIT",
    ]

    assert verify(index_of(str(dump)), tcp_be_liberal=False) == []


@pytest.mark.parametrize("mode", ["ClusterCIDR", "BridgeInterface", ""])
@pytest.mark.parametrize("layout", ["flat", "tree"])
def test_generated_rules_have_no_findings(mode: str, layout: str) -> None:
    rules = rules_for(sample_store(), layout="tree" if layout == "tree" else "flat", mode=mode)

    assert verify(index_of(saved(rules)), tcp_be_liberal=False) == []


@pytest.mark.parametrize("name", DOCUMENTED_CASES)
def test_documented_kube_proxy_rules_have_no_findings(name: str) -> None:
    case = DOCUMENTED_CASES[name]
    text = as_dump(case["expected"])
    liberal = case["config"]["conntrackTCPLiberal"]

    index = index_of(text, Family(case["config"]["ipFamily"]))
    _, rules = build(case)

    assert verify(index, rules, tcp_be_liberal=liberal) == []
    # The proxy omits the jump to KUBE-NODEPORTS if no node IP serves node ports. Given only the
    # dump, ``verify`` can't know that this is deliberate, so it reports the jump as missing.
    wanted = [FindingKind.RULE_MISSING] if rules.node.node_port_ips == () else []
    assert [finding.kind for finding in verify(index, tcp_be_liberal=liberal)] == wanted


def test_rule_dropping_invalid_packets_is_unexpected_with_tcp_be_liberal() -> None:
    """With the ``tcp_be_liberal`` conntrack sysctl on, the proxy doesn't drop INVALID packets.

    If the sysctl's value is unknown (None), ``verify`` accepts the DROP rule.
    """
    index = index_of(CORRECT_DUMP)

    assert [finding.kind for finding in verify(index, tcp_be_liberal=True)] == [
        FindingKind.RULE_UNEXPECTED
    ]
    assert verify(index, tcp_be_liberal=None) == []


def test_a_kernel_without_service_rules_is_one_finding(tmp_path: Path) -> None:
    dump = tmp_path / "rules.txt"
    dump.write_text("*nat\n:PREROUTING ACCEPT [0:0]\nCOMMIT\n")

    report = verify_rules(RuleSource(file=str(dump)), default_config(), pytest.fail)

    assert [finding.kind for finding in report.findings] == [FindingKind.NO_RULES]


def test_service_rules_in_both_backends_are_a_finding() -> None:
    """Packets traverse both iptables-legacy and iptables-nft, so only one may be in use."""
    index = index_of(CORRECT_DUMP)
    empty = read_tables("*nat\n:PREROUTING ACCEPT [0:0]\nCOMMIT\n", Family.V4)

    (dump,) = check_other_backend(index, read_tables(CORRECT_DUMP, Family.V4), "legacy")

    assert dump.kind is FindingKind.BOTH_BACKENDS
    assert "cleanup --backend legacy" in dump.expected
    assert check_other_backend(index, empty, "legacy") == []


# Comparison with the desired rules -----------------------------------------------------------


def _verify_against(text: str, rules: RuleSet) -> list[Finding]:
    """Return the findings from comparing the dump in ``text`` with the desired ``rules``."""
    return verify(index_of(text), rules, tcp_be_liberal=False)


def test_misordered_jumps_are_one_finding_and_one_change() -> None:
    dump = DumpEditor(CORRECT_DUMP)
    _reorder_forward_jumps(dump)
    rules = rules_for(sample_store())
    index = index_of(str(dump))

    assert [finding.kind for finding in _verify_against(str(dump), rules)] == [
        FindingKind.RULE_ORDER
    ]
    (change,) = diff(index, rules)
    assert (change.table, change.chain, change.moved) == ("filter", "FORWARD", True)


@pytest.mark.parametrize("name", DOCUMENTED_CASES)
def test_documented_kube_proxy_rules_have_an_empty_diff(name: str) -> None:
    case = DOCUMENTED_CASES[name]
    _, rules = build(case)
    index = index_of(as_dump(case["expected"]), Family(case["config"]["ipFamily"]))

    assert diff(index, rules) == []


def test_stale_endpoint_is_one_finding() -> None:
    """A stale endpoint also skews the other endpoints' probabilities, but that isn't reported."""
    (findings,) = _verify_against(CORRECT_DUMP, rules_for(sample_store(endpoints=IPS[:2])))

    assert findings.kind is FindingKind.ENDPOINT_STALE
    assert (findings.service, findings.chain, findings.number) == ("shop/web:http", SVC, 4)
    assert "10.64.1.3:8080" in findings.text
    assert "KUBE-SEP-43AHXAV7RWTHCVFD" in findings.rule


def test_missing_endpoint_is_reported_with_the_expected_rule() -> None:
    rules = rules_for(sample_store(endpoints=[*IPS, "10.64.1.4"]))

    (findings,) = _verify_against(CORRECT_DUMP, rules)

    assert findings.kind is FindingKind.ENDPOINT_MISSING
    assert (findings.service, findings.chain, findings.number) == ("shop/web:http", SVC, 0)
    assert "-> 10.64.1.4:8080" in findings.expected


def test_missing_service_is_one_finding_rather_than_one_per_rule() -> None:
    without = saved(rules_for(sample_store("web")))

    (findings,) = _verify_against(without, rules_for(sample_store()))

    assert findings.kind is FindingKind.SERVICE_MISSING
    assert findings.service == "shop/web:http"
    assert "-d 10.96.0.1 --dport 80" in findings.expected


def test_deleted_service_is_one_finding_rather_than_one_per_chain() -> None:
    (findings,) = _verify_against(CORRECT_DUMP, rules_for(sample_store("web")))

    assert findings.kind is FindingKind.SERVICE_UNEXPECTED
    assert findings.service == "shop/web:http"
    assert "5 chains and 14 rules" in findings.text


def test_differing_rule_is_reported_with_the_expected_rule() -> None:
    dump = DumpEditor(CORRECT_DUMP)
    dump.replace("--dport 53 ", "--dport 54 ", within="-A KUBE-SERVICES .*shop/dns")

    (findings,) = _verify_against(str(dump), rules_for(sample_store()))

    assert findings.kind is FindingKind.RULE_DIFFERS
    assert (findings.service, findings.chain, findings.number) == (
        "shop/dns:dns",
        "KUBE-SERVICES",
        4,
    )
    assert "--dport 54" in findings.rule
    assert "--dport 53" in findings.expected


def test_missing_dispatch_rule_is_reported_with_its_service() -> None:
    dump = DumpEditor(CORRECT_DUMP)
    dump.drop("shop/api:http external IP")

    (findings,) = _verify_against(str(dump), rules_for(sample_store()))

    assert (findings.kind, findings.service) == (FindingKind.RULE_MISSING, "shop/api:http")
    assert "203.0.113.2" in findings.expected


def test_findings_are_plain_values_in_json() -> None:
    """The ``kind`` and ``family`` enums are serialized as readable strings."""
    dump = DumpEditor(CORRECT_DUMP)
    dump.drop("-A PREROUTING .*KUBE-SERVICES")

    (findings,) = verify(index_of(str(dump)), tcp_be_liberal=False)

    assert msgspec.to_builtins(findings) == {
        "kind": "rule-missing",
        "family": "IPv4",
        "table": "nat",
        "chain": "PREROUTING",
        "text": "a rule is missing",
        "service": "",
        "rule": "",
        "number": 0,
        "expected": '-m comment --comment "kubernetes service portals" -j KUBE-SERVICES',
        "endpoints": (),
        "example_route": "",
    }


# Dispatch rules arranged as a tree of subchains ----------------------------------------------


def _rules_for_many_services(layout: Layout) -> RuleSet:
    """Return the rules for 300 NodePort Services, with a flat or tree dispatch layout."""
    store = Store(NODE)
    numbers = range(300)
    store.replace_services(
        [
            service(
                f"s{n}",
                f"10.96.{n // 250}.{n % 250}",
                type="NodePort",
                ports=[{"name": "http", "port": 80, "nodePort": 30000 + 5 * n}],
            )
            for n in numbers
        ]
    )
    store.replace_slices([endpoint_slice(*IPS, service=f"s{n}") for n in numbers])
    return rules_for(store, layout=layout)


def test_verify_follows_the_branches_of_a_tree() -> None:
    """``verify`` finds the same dispatch rules in a tree of subchains as in one flat chain.

    Deleting the jump to a subchain causes one finding, rather than one per Service in the subchain.
    """
    flat, tree = (
        index_of(saved(_rules_for_many_services("flat"))),
        index_of(saved(_rules_for_many_services("tree"))),
    )

    def dispatch_targets(index: RuleIndex) -> set[tuple[str, str, str]]:
        return {(p.root, p.service, p.target) for p in index.dispatch_rules}

    assert any(chain_names.is_tree_chain(chain) for chain in tree.tables.tables["nat"])
    assert dispatch_targets(tree) == dispatch_targets(flat)
    assert verify(tree, tcp_be_liberal=False) == []

    dump = DumpEditor(saved(_rules_for_many_services("tree")))
    branch = dump.drop("-A KUBE-SERVICES .*-j KUBE-SVC-TREE-").rpartition(" ")[2]
    findings = verify(index_of(str(dump)), tcp_be_liberal=False)
    assert [(finding.kind, finding.chain) for finding in findings] == [
        (FindingKind.RULE_MISSING, "KUBE-SERVICES")
    ]
    assert branch in findings[0].expected


# Deleting, duplicating or moving one rule at a time -------------------------------------------

RULES = [line for line in CORRECT_DUMP.splitlines() if line.startswith("-A ")]


@pytest.mark.parametrize("number", range(len(RULES)))
def test_any_missing_rule_is_reported_with_its_chain_or_service(number: int) -> None:
    line = RULES[number]
    dump = DumpEditor(CORRECT_DUMP)
    dump.lines.remove(line)
    chain = line.split()[1]

    findings = _verify_against(str(dump), rules_for(sample_store()))

    owner = index_of(CORRECT_DUMP).service_of(chain)
    assert any(
        finding.chain == chain or (owner and finding.service == owner) for finding in findings
    ), line


@pytest.mark.parametrize("number", range(0, len(RULES), 2))
def test_any_duplicated_or_moved_rule_is_detected(number: int) -> None:
    """Duplicating a rule, or moving it to the end of its chain, must cause a finding.

    The test covers every second rule. It doesn't check moves within dispatch chains, where order is
    irrelevant because no two rules match the same packet.
    """
    line = RULES[number]
    chain = line.split()[1]
    twice, last = DumpEditor(CORRECT_DUMP), DumpEditor(CORRECT_DUMP)
    twice.lines.insert(twice.lines.index(line), line)
    same = [saved_line for saved_line in last.lines if saved_line.startswith(f"-A {chain} ")]
    last.lines.remove(line)
    if same[-1] != line:
        last.lines.insert(last.lines.index(same[-1]) + 1, line)

    # The kubelet also writes KUBE-FIREWALL and the jumps to it, so duplicates there are allowed.
    if chain != "KUBE-FIREWALL" and not line.endswith("-j KUBE-FIREWALL"):
        assert _verify_against(str(twice), rules_for(sample_store())), line
    ordered = chain not in UNORDERED and not line.endswith("-j KUBE-FIREWALL")
    if ordered and same[-1] != line:
        assert _verify_against(str(last), rules_for(sample_store())), line
