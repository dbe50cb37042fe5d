"""Load parity cases, and compare onenth's iptables rules with kube-proxy's.

A *case* is a dict with a proxy configuration (``config``), a cluster state (``services`` and
``endpointSlices``), and kube-proxy's rules for them (``expected``). Cases are either recorded from
kube-proxy or written by hand.
"""

import difflib
import gzip
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from agent.addresses import Family
from agent.proxy.cluster.objects import LABEL_ZONE, EndpointSlice, Kind, Service
from agent.proxy.iptables.rules.base_chains import INPUT_FIREWALL, NODE_PORTS_COMMENT, NOT_LOOPBACK
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.node import KernelFacts, NodeInfo, NodeSettings, node_config
from agent.proxy.state.store import Store
from tests.support.fakes.dumps import desired_tables
from tests.support.objects import convert
from tests.support.paths import ROOT
from tests.support.sampling import ALL_CASES
from tests.support.user_env import original_value

AnyTables = Mapping[str, Mapping[str, Sequence[str]]]

Case = dict[str, Any]
RulesByTable = dict[str, dict[str, list[str]]]

#: A case with at least this many endpoints is considered large.
_MANY_ENDPOINTS = 1000

#: Chains that kube-proxy fills in Go's random map iteration order. The order doesn't matter,
#: because the rules of different Services match different packets.
UNORDERED = {"KUBE-SERVICES", "KUBE-EXTERNAL-SERVICES", "KUBE-NODEPORTS", "KUBE-PROXY-FIREWALL"}


def load_cases(path: Path) -> list[Case]:
    """Read cases from a JSON Lines file, which may be gzipped."""
    raw = path.read_bytes()
    text = gzip.decompress(raw) if raw[:2] == b"\x1f\x8b" else raw
    return [json.loads(line) for line in text.splitlines() if line.strip()]


def sample_for_inspection(cases: list[Case]) -> list[Case]:
    """Return all small cases and only the first large one, to keep tests fast.

    Analyzing the rules of one large case takes as long as for a hundred small ones.
    """
    small = [case for case in cases if _count_endpoints(case) < _MANY_ENDPOINTS]
    large = [case for case in cases if _count_endpoints(case) >= _MANY_ENDPOINTS]
    return small + large[:1]


def parts_to_test(parts: int, every: int = 5) -> range:
    """Return which parts of the recorded cases an expensive test should run on.

    The test splits the cases as ``cases[part::parts]``. The cases are random and differ little in
    the code that they exercise, so one part in ``every`` suffices unless ``ALL_CASES`` is set.
    """
    return range(parts) if ALL_CASES else range(0, parts, every)


def _count_endpoints(case: Case) -> int:
    return sum(
        len(endpoint_slice.get("endpoints") or ()) for endpoint_slice in case["endpointSlices"]
    )


#: Captures the comment, timeout and target of a rule that finds a client in an xt_recent list.
_RECENT_LOOKUP = re.compile(r"^(.*)-m recent .*--rcheck --seconds (\d+) .*-j (\S+)$", re.MULTILINE)


def case_node(config: dict[str, Any]) -> NodeConfig:
    """Convert a case's ``config`` to the equivalent onenth node configuration."""
    detect = config["detectLocal"]
    mode, value = detect.get("mode", ""), detect.get("value", "")
    settings = NodeSettings(
        name=config["nodeName"],
        ips=(config["nodeIP"],),
        masquerade_bit=int(config["masqueradeMark"], 16).bit_length() - 1,
        masquerade_all=config["masqueradeAll"],
        localhost_node_ports=config["localhostNodePorts"],
        detect_mode=mode,
        cluster_cidrs=tuple(value.split(",")),
        bridge=value,
        prefix=value,
        node_port_addresses=tuple(config["nodePortAddresses"]),
    )
    facts = KernelFacts(
        tcp_liberal=config["conntrackTCPLiberal"],
        random_fully=config["randomFully"],
        count_invalid=config["nfacct"],
        count_localhost=config["nfacct"],
        addresses=tuple(config["nodeAddresses"]),
    )
    info = NodeInfo(
        pod_cidrs=(value,) if mode == "NodeCIDR" else (),
        zone=config["topologyLabels"].get(LABEL_ZONE, ""),
    )
    return node_config(Family(config["ipFamily"]), settings, info, facts)


def build(case: Case, *, client_sets: bool = False) -> tuple[Store, RuleSet]:
    """Load a case into the agent's object cache, and return the cache and the resulting rules."""
    node = case_node(case["config"])
    store = Store(_tracker_name(case))
    services = [convert(Kind.SERVICE, obj) for obj in case["services"]]
    slices = [convert(Kind.SLICE, _resolve_duplicates(obj)) for obj in case["endpointSlices"]]
    store.replace_services([obj for obj in services if isinstance(obj, Service)])
    store.replace_slices([obj for obj in slices if isinstance(obj, EndpointSlice)])
    rules = RuleSet(node)
    rules.has_set = lambda _name: client_sets
    rules.update(store.changed_since(0), store)
    return store, rules


def _resolve_duplicates(endpoint_slice: dict[str, Any]) -> dict[str, Any]:
    """If a slice lists an IP as both ready and not ready, keep only the entry kube-proxy uses.

    kube-proxy uses the last entry that isn't terminating, or else the first entry. onenth
    deliberately differs: it prefers a ready entry, so that the order of entries doesn't matter.
    Removing the other entries keeps this known difference from failing the comparison.
    """
    entries: dict[str, list[dict[str, Any]]] = {}
    for entry in endpoint_slice.get("endpoints") or ():
        entries.setdefault(entry["addresses"][0], []).append(entry)

    def condition(entry: dict[str, Any], name: str) -> bool | None:
        value: bool | None = (entry.get("conditions") or {}).get(name)
        return value

    endpoints: list[dict[str, Any]] = []
    for duplicates in entries.values():
        running = [entry for entry in duplicates if not condition(entry, "terminating")]
        ambiguous = len({condition(entry, "ready") is not False for entry in duplicates}) > 1
        endpoints += [running[-1] if running else duplicates[0]] if ambiguous else duplicates
    return {**endpoint_slice, "endpoints": endpoints}


def _tracker_name(case: Case) -> str:
    """Return the node name by which the recorded kube-proxy identified local endpoints.

    This is normally the configured node name. In some recordings, however, kube-proxy's
    ``EndpointsChangeTracker`` was given a different name, so it treated every endpoint as remote.
    To make onenth do the same, return "" if the recording shows no sign of local endpoints.
    """
    name: str = case["config"]["nodeName"]
    if case.get("written"):  # handwritten cases always assume the correct node name
        return name
    has_local_endpoints = case.get("localReadyEndpoints") or any(
        chain.startswith("KUBE-SVL-") for chain in case["expected"]["nat"]
    )
    return name if has_local_endpoints else ""


def normalize(tables: AnyTables) -> RulesByTable:
    """Return a copy of ``tables`` with the rules of the ``UNORDERED`` chains sorted."""
    return {
        table: {
            chain: _sort_rules(rules) if chain in UNORDERED else list(rules)
            for chain, rules in chains.items()
        }
        for table, chains in tables.items()
    }


def _sort_rules(rules: Iterable[str]) -> list[str]:
    """Sort a chain's rules, keeping the jumps to KUBE-NODEPORTS last."""
    tail = [rule for rule in rules if NODE_PORTS_COMMENT in rule]
    units: list[tuple[str, ...]] = []
    pending: tuple[str, ...] = ()
    for rule in rules:
        if rule in tail:
            continue
        # A node port can have two rules: one that counts and handles localhost traffic, then one
        # for all other traffic. Their order matters, so sort the pair as a unit.
        if "-d 127.0.0.0/8 " in rule:
            pending = (rule,)
        else:
            units.append((*pending, rule))
            pending = ()
    ordered = sorted(units, key=lambda unit: unit[-1])
    return [rule for unit in ordered for rule in unit] + sorted(tail)


def differences(case: Case) -> str:
    """Return a diff between a case's expected rules and onenth's, or "" if they match."""
    _, rules = build(case, client_sets=True)
    if difference := diff(case["expected"], desired_tables(rules)):
        return f"case {case['name']}: config {json.dumps(case['config'])}\n{difference}"
    return ""


def without_additions(tables: AnyTables) -> AnyTables:
    """Remove what onenth adds to kube-proxy's rules in order to keep clients out."""
    return _without_guard_additions(_without_nat_ends(tables))


def _without_nat_ends(tables: AnyTables) -> AnyTables:
    """Remove the rules that leave only allowed clients' packets to other programs' nat rules."""
    chains = tables.get("nat", {})
    jumps = (rule for rules in chains.values() for rule in rules if " has no endpoints" in rule)
    added = {rule.rpartition(" ")[2] for rule in jumps}
    nat = {
        chain: [
            rule.removesuffix(" -j ACCEPT") if chain.startswith("KUBE-FW-") else rule
            for rule in rules
            if " has no endpoints" not in rule
            and not (chain.startswith("KUBE-FW-") and rule.endswith(" -j RETURN"))
        ]
        for chain, rules in chains.items()
        if chain not in added
    }
    return {**tables, "nat": nat} if nat else tables


def _without_guard_additions(tables: AnyTables) -> AnyTables:
    """Remove what onenth adds to kube-proxy's localnet guard, if it has that guard."""
    chains = dict(tables.get("filter", {}))
    added = chains.pop(INPUT_FIREWALL, None)
    if not added:
        return tables
    forwarded = (rule.replace("! -i lo ", "! -i loopback0 ") for rule in added)
    additions = {*forwarded, f"-j {INPUT_FIREWALL}"}
    for chain, rules in chains.items():
        chains[chain] = [
            rule.replace(f"{NOT_LOOPBACK} ", "") for rule in rules if rule not in additions
        ]
    return {**tables, "filter": chains}


def with_client_sets(tables: AnyTables) -> AnyTables:
    """Add the two rules per sticky endpoint with which onenth also keeps clients in an IP set."""
    nat = {chain: list(rules) for chain, rules in tables.get("nat", {}).items()}
    additions = {}
    for rules in nat.values():
        lookups = []
        for note, seconds, chain in _RECENT_LOOKUP.findall("\n".join(rules)):
            dnat = nat[chain][-1]
            name = f"onenth{6 if '[' in dnat else 4}-{chain.removeprefix('KUBE-SEP-')}"
            lookups.append(f"{note}-m set --match-set {name} src -j {chain}")
            add = f"-j SET --add-set {name} src --exist --timeout {seconds}"
            additions[chain] = "".join(re.findall(r"-m comment --comment \S+ ", dnat)) + add
        first = next((n for n, rule in enumerate(rules) if "--rcheck" in rule), 0)
        rules[first:first] = lookups
    for chain, rule in additions.items():
        nat[chain].insert(-1, rule)
    return {**tables, "nat": nat} if additions else tables


def diff(kube_proxy: AnyTables, onenth: AnyTables) -> str:
    """Return a unified diff, or "" if the rules match. Order is ignored in ``UNORDERED`` chains."""
    left, right = (
        normalize(with_client_sets(kube_proxy)),
        normalize(without_additions(onenth)),
    )
    if left == right:
        return ""
    lines = difflib.unified_diff(
        _lines(left), _lines(right), "kube-proxy", "onenth", lineterm="", n=2
    )
    return "\n".join(lines) or f"different tables: {sorted(left)}, {sorted(right)}"


def _lines(tables: RulesByTable) -> list[str]:
    return [
        f"{table} {line}"
        for table, chains in sorted(tables.items())
        for chain, rules in sorted(chains.items())
        for line in [f":{chain}", *(f"-A {chain} {rule}" for rule in rules)]
    ]


RECORDED = ROOT / "tests/parity/recorded/iptables.jsonl.gz"


def golden_file() -> Path:
    """Return the path of the recorded cases: ``$ONENTH_GOLDEN`` if set, otherwise ``RECORDED``."""
    return Path(original_value("ONENTH_GOLDEN") or RECORDED)
