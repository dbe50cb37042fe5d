"""A grammar of the iptables-restore input that the agent may write, to detect rule injection.

The grammar is based on what the rules are meant to do, and deliberately imports nothing from the
agent. Each chain has a list of *forms*: regular expressions with placeholders, such as
``-s <ip> -j KUBE-MARK-MASQ``. A rule that matches none of its chain's forms is an error, even if it
is harmless. Data from an API object can therefore appear only in a placeholder: as a name in a
comment, or as a valid address, port or number.

A rule must also be self-consistent. Its ``-m`` and ``-p`` options must name the same protocol, and
the hashes in its chain names must belong to the Service port named in its comment. This ensures
that no Service can add rules to, or jump to, another Service's chains.
"""

import base64
import functools
import hashlib
import ipaddress
import re
from typing import NamedTuple

#: The kernel's size limit for a comment, including the terminating NUL (xt_comment.h).
MAX_COMMENT_BYTES = 256
#: iptables-restore 1.8.9 rejects lines longer than 10 kB. Ours should stay far below that.
MAX_LINE_CHARS = 1024

_LABEL = r"[a-z0-9](?:[-a-z0-9]{0,61}[a-z0-9])?"
#: The regular expression for each placeholder. Named groups capture values for further checks.
_PLACEHOLDERS = {
    "name": rf"(?P<name>{_LABEL}/{_LABEL}(?::{_LABEL}|:[0-9]+:closed)?)",
    "proto": r"(?:-m tcp -p tcp|-m udp -p udp|-m sctp -p sctp)",
    "ip": r"(?P<ip>[0-9a-f.:]+)",
    "from": r"(?P<from>[0-9a-f.:]+(?:/[0-9]{1,3})?)",
    "net": r"(?P<net>[0-9a-f.:]+/[0-9]{1,3})",
    "port": r"(?P<port>[1-9][0-9]{0,4})",
    "ports": r"(?P<port>[1-9][0-9]{0,4}|(?P<low>0|[1-9][0-9]{0,4}):(?P<high>[1-9][0-9]{0,4}))",
    "address": r"(?P<address>(?:[0-9.]+|\[[0-9a-f:]+\]):[1-9][0-9]{0,4})",
    "to": r"(?P<to>[0-9.]+:[1-9][0-9]{0,4}|\[[0-9a-f:]+\]:[1-9][0-9]{0,4})",
    "svc": r"KUBE-SVC-(?P<svc>[A-Z2-7]{16})",
    "internal": r"KUBE-(?P<inside>SVC|SVL)-(?P<svc>[A-Z2-7]{16})",
    "ext": r"KUBE-EXT-(?P<ext>[A-Z2-7]{16})",
    "fw": r"KUBE-FW-(?P<fw>[A-Z2-7]{16})",
    "sep": r"KUBE-SEP-(?P<sep>[A-Z2-7]{16})",
    "same_sep": r"KUBE-SEP-(?P=sep)",
    "tree": r"KUBE-SVC-TREE-[A-Z2-7]{14}",
    "chance": r"(?P<chance>0\.[0-9]{10})",
    "seconds": r"(?P<seconds>[1-9][0-9]{0,4})",
    "mark": r"(?P<mark>0x[0-9a-f]{6,8})",
    "stamp": r"[0-9a-f]{16}",
    "same_mark": r"(?P=mark)",
    "device": r"(?P<device>[A-Za-z0-9_.:-]{1,15}\+?)",
    "accounted": r"-m nfacct --nfacct-name",
}
_PODS = "(?:-s <net>|-i <device>)"
_NOT_PODS = "(?:! -s <net>|! -i <device>)"
_CLUSTER_IP = "<proto> -d <ip> --dport <port>"
_PORTAL = f"{_CLUSTER_IP}(?: -m addrtype ! --dst-type LOCAL)?"
_LOOPBACK = r"127\.0\.0\.0/8"
_LAST = (
    '"kubernetes service nodeports; NOTE: this must be the last rule in this chain"'
    f" (?:-m addrtype --dst-type LOCAL(?: ! -d (?:{_LOOPBACK}|::1/128))?|-d <ip>)"
)
_ENTRY = '-m comment --comment "kubernetes {}" -j KUBE-{}'
_NEW = "-m conntrack --ctstate NEW "


def _no_endpoints_forms(where: str) -> list[str]:
    """Return the forms that block traffic to a Service port with no (local) endpoints.

    ``where`` is the part of the form that matches the destination.
    """
    return [
        f'-m comment --comment "<name> has no endpoints" {where} -j REJECT',
        f'-m comment --comment "<name> has no local endpoints" {where} -j DROP',
    ]


def _with_tree(rules: list[str]) -> list[str]:
    """Return ``rules`` plus the forms that jump to a KUBE-SVC-TREE-* chain.

    With ``--dispatch tree``, the agent splits chains such as KUBE-SERVICES into a tree of
    subchains, selected by destination IP, protocol and port.
    """
    return [*rules, "-d (?:<net>|<ip>) -j <tree>", "<proto>(?: -d <ip>)? -j <tree>",
            "<proto>(?: -d <ip>)? --dport <ports> -j <tree>"]  # fmt: skip


def _saved_forms(where: str) -> list[str]:
    """Return the "no endpoints" REJECT and DROP forms as iptables-save prints them.

    The agent may write back existing rules that it read from iptables-save. These need their own
    forms, because iptables-save orders a rule's options differently than the agent does.

    ``where`` is ``"address"`` for rules that match an IP, or ``"node"`` for node port rules.
    """
    rule = (
        '-p {0} -m comment --comment "<name> has no {1}endpoints" {2}-m {0} --dport <port> -j {3}'
    )
    reject = "REJECT --reject-with icmp6?-port-unreachable"
    to, node = ("-d <from> ", "") if where == "address" else ("", "-m addrtype --dst-type LOCAL ")
    return [
        to + rule.format(protocol, *kind)
        for protocol in ("tcp", "udp", "sctp")
        for kind in (("", node, reject), ("local ", node, "DROP"))
    ]


_NAT_SERVICES = [
    f'-m comment --comment "<name> cluster IP" {_CLUSTER_IP} -j <internal>',
    f'-m comment --comment "<name> external IP" {_PORTAL} -j <ext>',
    f'-m comment --comment "<name> loadbalancer IP" {_PORTAL} -j (?:<ext>|<fw>)',
    f'-m comment --comment "<name> has no endpoints" {_PORTAL} -j <fw>',
    f'-m comment --comment "<name> is closed" {_PORTAL} -j ACCEPT',
    f"-m comment --comment {_LAST} -j KUBE-NODEPORTS",
]
_NAT_NODEPORTS = [
    "-m comment --comment <name> <proto> --dport <port> -j <ext>",
    (
        f"-m comment --comment <name> <proto> -d {_LOOPBACK} --dport <port>"
        " <accounted> localhost_nps_accepted_pkts -j <ext>"
    ),
]
_FILTER_SERVICES = _no_endpoints_forms(_PORTAL) + _saved_forms("address")
_NODE = "-m addrtype --dst-type LOCAL <proto> --dport <port>"
_EXTERNAL = _FILTER_SERVICES + _no_endpoints_forms(_NODE) + _saved_forms("node")
_FILTER_NODEPORTS = [
    (
        '-m comment --comment "<name> health check node port"'
        f"(?: ! -s {_LOOPBACK} ! -d {_LOOPBACK})? -m tcp -p tcp --dport <port> -j ACCEPT"
    )
]
_FIREWALL = [
    f'-m comment --comment "<name> is closed" {_PORTAL} -j DROP',
    (
        f'-m comment --comment "<name> traffic not accepted by <fw>" {_PORTAL}'
        "(?: -m mark ! --mark <mark>/<same_mark> -m conntrack ! --ctstatus CONFIRMED)? -j DROP"
    ),
    *(
        f'-d <from> -p {proto} -m comment --comment "<name> traffic not accepted by <fw>"'
        f" -m {proto} --dport <port> -j DROP"
        for proto in ("tcp", "udp", "sctp")
    ),
]
_BALANCE = [
    f'-m comment --comment "<name> cluster IP" {_PORTAL}(?: {_NOT_PODS})? -j KUBE-MARK-MASQ',
    (
        '(?:-m comment --comment "<name> -> <address>" )?'
        "-m recent --name <sep> --rcheck --seconds <seconds> --reap -j <same_sep>"
    ),
    (
        '(?:-m comment --comment "<name> -> <address>" )?'
        "(?:-m statistic --mode random --probability <chance> )?-j <sep>"
    ),
]
_EXT = [
    '-m comment --comment "masquerade traffic for <name> external destinations" -j KUBE-MARK-MASQ',
    f'-m comment --comment "pod traffic for <name> external destinations" {_PODS} -j <svc>',
    (
        '-m comment --comment "masquerade LOCAL traffic for <name> external destinations"'
        " -m addrtype --src-type LOCAL -j KUBE-MARK-MASQ"
    ),
    (
        '-m comment --comment "route LOCAL traffic for <name> external destinations"'
        " -m addrtype --src-type LOCAL -j <svc>"
    ),
    "-j <internal>",
]
_FW = [
    '-m comment --comment "<name> loadbalancer IP" -s <from> -j (?:<ext>|RETURN)',
    (
        '-m comment --comment "other traffic to <name> will be dropped by KUBE-PROXY-FIREWALL"'
        " -j ACCEPT"
    ),
]
_SEP = [
    "(?:-m comment --comment <name> )?-s <ip> -j KUBE-MARK-MASQ",
    f"(?:-m comment --comment <name> )?{_CLUSTER_IP} -j KUBE-MARK-MASQ",
    (
        "(?:-m comment --comment <name> )?(?:-m recent --name <sep> --set )?<proto>"
        " -j DNAT --to-destination <to>"
    ),
]
_INCOMING_GUARD = [
    (
        '-m comment --comment "block incoming packets with a loopback source"'
        f" -s {_LOOPBACK} ! -i lo -j DROP"
    ),
    (
        '-m comment --comment "block incoming packets sent to a loopback address"'
        f" ! -i lo -m conntrack --ctorigdst {_LOOPBACK} --ctdir ORIGINAL -j DROP"
    ),
]
_FORWARD = [
    *(rule.replace("! -i lo ", "! -i loopback0 ") for rule in _INCOMING_GUARD),
    "-m conntrack --ctstate INVALID(?: <accounted> ct_state_invalid_dropped_pkts)? -j DROP",
    (
        '-m comment --comment "kubernetes forwarding rules" -m mark --mark <mark>/<same_mark>'
        " -j ACCEPT"
    ),
    (
        '-m comment --comment "kubernetes forwarding conntrack rule"'
        " -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
    ),
]
_POSTROUTING = [
    "-m mark ! --mark <mark>/<same_mark> -j RETURN",
    "-j MARK --xor-mark <mark>",
    (
        '-m comment --comment "kubernetes service traffic requiring SNAT"'
        " -j MASQUERADE(?: --random-fully)?"
    ),
]
_KUBELET = [
    (
        '-m comment --comment "block incoming localnet connections"'
        f" -d {_LOOPBACK} ! -s {_LOOPBACK} -m conntrack"
        " ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP"
    ),
]
_OUTSIDE = _NEW + _ENTRY.format("externally-visible service portals", "EXTERNAL-SERVICES")
_LB_FIREWALL = _NEW + _ENTRY.format("load balancer firewall", "PROXY-FIREWALL")
_PORTALS = _ENTRY.format("service portals", "SERVICES")
#: The forms allowed in the agent's own chains, by table and chain. Chains whose names end in a hash
#: are listed by their prefix.
WRITTEN: dict[str, dict[str, list[str]]] = {
    "nat": {
        "KUBE-SERVICES": _with_tree(_NAT_SERVICES),
        "KUBE-NODEPORTS": _with_tree(_NAT_NODEPORTS),
        "KUBE-SVC-TREE-": _with_tree(_NAT_SERVICES[:-1] + _NAT_NODEPORTS),
        "KUBE-POSTROUTING": _POSTROUTING,
        "KUBE-MARK-MASQ": ["-j MARK --or-mark <mark>"],
        "KUBE-SVC-": _BALANCE,
        "KUBE-SVL-": _BALANCE,
        "KUBE-EXT-": _EXT,
        "KUBE-FW-": _FW,
        "KUBE-SEP-": _SEP,
        "KUBE-PROXY-CANARY": ['-m comment --comment "onenth write <stamp>"'],
        "KUBE-PROXY-PROBE": _with_tree(_NAT_SERVICES[:-1] + _NAT_NODEPORTS),
    },
    "filter": {
        "KUBE-SERVICES": _with_tree(_FILTER_SERVICES),
        "KUBE-EXTERNAL-SERVICES": _with_tree(_EXTERNAL),
        "KUBE-NODEPORTS": _with_tree(_FILTER_NODEPORTS),
        "KUBE-PROXY-FIREWALL": _with_tree(_FIREWALL),
        "KUBE-SVC-TREE-": _with_tree(_EXTERNAL + _FILTER_NODEPORTS + _FIREWALL),
        "KUBE-FORWARD": _FORWARD,
        "KUBE-FIREWALL": _KUBELET,
        "KUBE-FIREWALL-INPUT": ["-i loopback0 -j RETURN", *_INCOMING_GUARD],
        "KUBE-PROXY-CANARY": [],
        "KUBE-PROXY-PROBE": _with_tree(_EXTERNAL + _FILTER_NODEPORTS + _FIREWALL),
    },
    "mangle": {"KUBE-PROXY-CANARY": []},
}
#: The jumps that the agent may insert into or delete from built-in chains, by table and chain.
JUMPS: dict[str, dict[str, list[str]]] = {
    "nat": {
        "PREROUTING": [_PORTALS],
        "OUTPUT": [_PORTALS],
        "POSTROUTING": [_ENTRY.format("postrouting rules", "POSTROUTING")],
    },
    "filter": {
        "INPUT": [
            _OUTSIDE, _LB_FIREWALL, _ENTRY.format("health check service ports", "NODEPORTS"),
            "-j KUBE-FIREWALL", "-j KUBE-FIREWALL-INPUT",
        ],
        "FORWARD": [
            _OUTSIDE, _LB_FIREWALL, _NEW + _PORTALS, _ENTRY.format("forwarding rules", "FORWARD"),
        ],
        "OUTPUT": [_NEW + _PORTALS, _LB_FIREWALL, "-j KUBE-FIREWALL"],
    },
    "mangle": {},
}  # fmt: skip
_HASH = re.compile(r"(KUBE-(?:SVC|SVL|EXT|FW|SEP)-)([A-Z2-7]{16})")
_TREE = re.compile(r"(KUBE-SVC-TREE-)[A-Z2-7]{14}")
_PRINTABLE = re.compile(r"[\x20-\x7e\n]*")


class GrammarError(AssertionError):
    """The iptables-restore input doesn't conform to the grammar.

    ``number`` is the offending line's number, or 0 if the error concerns the input as a whole.
    """

    def __init__(self, number: int, line: str, reason: str) -> None:
        super().__init__(f"line {number}, {line[:300]!r}: {reason}")
        self.number = number
        self.reason = reason


class _Location(NamedTuple):
    """The IP family (4 or 6), table and chain that a rule belongs to."""

    family: int
    table: str
    chain: str


def check(text: str, family: int = 4) -> int:
    """Check a complete iptables-restore input for IP family 4 or 6, and return its line count.

    Raises:
        GrammarError: The input doesn't conform to the grammar.
    """
    if not _PRINTABLE.fullmatch(text):
        raise GrammarError(0, text, "a character is neither printable ASCII nor a newline")
    if not text.endswith("COMMIT\n"):
        raise GrammarError(0, text[-80:], "the input does not end with COMMIT")
    lines = text[:-1].split("\n")
    table, declared, seen_rule = "", set[str](), False
    for number, line in enumerate(lines, 1):
        try:
            if not table:
                table, declared, seen_rule = _parse_table(line), set(), False
            elif line == "COMMIT":
                table = ""
            elif line.startswith(":"):
                declared.add(_parse_declaration(line, table, after_rules=seen_rule))
            else:
                seen_rule = True
                _check_command(line, _Location(family, table, ""), declared)
        except ValueError as error:
            raise GrammarError(number, line, str(error)) from error
    return len(lines)


def _parse_table(line: str) -> str:
    if line not in {"*filter", "*nat", "*mangle"}:
        raise ValueError("expected *filter, *nat or *mangle")
    return line[1:]


def _parse_declaration(line: str, table: str, *, after_rules: bool) -> str:
    """Validate a ``:CHAIN - [0:0]`` line, and return the chain's name."""
    if after_rules:
        raise ValueError("chain declarations must come before rules")
    chain = line[1:].removesuffix(" - [0:0]")
    if line != f":{chain} - [0:0]" or kind_of(chain) not in WRITTEN[table]:
        raise ValueError(f"declares no chain that the agent owns in table {table}")
    return chain


def kind_of(chain: str) -> str:
    """Return a chain's name without its hash suffix, if any: ``KUBE-SEP-``, for example."""
    for pattern in (_TREE, _HASH):
        if found := pattern.fullmatch(chain):
            return found[1]
    return chain


def _check_command(line: str, location: _Location, declared: set[str]) -> None:
    """Raise ValueError unless ``line`` is an allowed ``-A``, ``-I``, ``-D`` or ``-X`` command.

    ``declared`` holds the chains that the input has declared, and thereby flushed, in this table.
    """
    if len(line) > MAX_LINE_CHARS:
        raise ValueError(f"the line is too long ({len(line)} characters)")
    verb, _, rest = line.partition(" ")
    chain, _, rule = rest.partition(" ")
    location = location._replace(chain=chain)
    kind = kind_of(chain)
    if verb in {"-I", "-D"} and chain in JUMPS[location.table]:
        _check_rule(rule, location, JUMPS[location.table][chain])
    elif kind not in WRITTEN[location.table]:
        raise ValueError(f"names no chain that the agent owns in table {location.table}")
    elif verb not in {"-A", "-I", "-D", "-X"} or (verb == "-X") is not (not rule):
        raise ValueError("expected -A, -I or -D with a rule, or -X without one")
    elif verb == "-A" and chain not in {*declared, "KUBE-PROXY-CANARY"}:
        raise ValueError("rules are appended to a chain that has not been emptied")
    elif verb != "-X":
        _check_own_rule(rule, location)


@functools.lru_cache(maxsize=4096)
def _check_own_rule(rule: str, location: _Location) -> None:
    _check_rule(rule, location, WRITTEN[location.table][kind_of(location.chain)])


def _check_rule(rule: str, location: _Location, forms: list[str]) -> None:
    found = [match for form in forms if (match := _compiled(form).fullmatch(rule))]
    if not found:
        raise ValueError(f"matches no form allowed in {location.table} {kind_of(location.chain)}")
    values = {name: text for name, text in found[0].groupdict().items() if text is not None}
    _check_values(values, location)
    _check_names(values, rule, location)


def _check_values(values: dict[str, str], location: _Location) -> None:
    """Raise ValueError if a placeholder holds an invalid IP, port, timeout, probability or mark."""
    for name in values.keys() & {"ip", "from", "net"}:
        _check_address(values[name], location.family)
    for name in values.keys() & {"to", "address"}:
        ip, _, port = values[name].rpartition(":")
        _check_address(ip.strip("[]"), location.family)
        _check_range(port, 65535)
    for name, maximum in (("port", 65535), ("high", 65535), ("seconds", 86400)):
        if name in values and ":" not in values[name]:
            _check_range(values[name], maximum)
    if "low" in values and int(values["low"]) >= int(values["high"]):
        raise ValueError("the port range must end above its start")
    if "chance" in values:
        _check_probability(values["chance"])
    if "mark" in values and int(values["mark"], 16).bit_count() != 1:
        raise ValueError("the mark must have exactly one bit set")


def _check_probability(text: str) -> None:
    one_in = round(1 / float(text)) if float(text) else 0
    if one_in < 2 or f"{1 / one_in:.10f}" != text:
        raise ValueError("the probability is not 1/n for an integer n >= 2")


def _check_address(text: str, family: int) -> None:
    address = ipaddress.ip_network(text) if "/" in text else ipaddress.ip_address(text)
    if address.version != family:
        raise ValueError(f"{text} belongs to the other family")
    if str(address) != text:
        raise ValueError(f"{text} should be written as {address}")


def _check_range(text: str, maximum: int) -> None:
    if not 0 < int(text) <= maximum:
        raise ValueError(f"{text} is not between 1 and {maximum}")


def _check_names(values: dict[str, str], rule: str, location: _Location) -> None:
    """Raise ValueError if the comment is too long or a chain name has the wrong hash.

    Both the rule's own chain and any chain that it refers to must belong to the Service port,
    protocol and endpoint that the rule names.
    """
    comment = re.search(r'--comment (?:"([^"]*)"|(\S+))', rule)
    if comment is not None and len(comment[1] or comment[2]) >= MAX_COMMENT_BYTES:
        raise ValueError("the comment is too long for the kernel")
    ports = {values[key] for key in ("svc", "ext", "fw") if key in values}
    endpoints = {values["sep"]} if "sep" in values else set[str]()
    if owner := _HASH.fullmatch(location.chain):
        (endpoints if owner[1] == "KUBE-SEP-" else ports).add(owner[2])
    if len(ports) > 1:
        raise ValueError("jumps to another Service's chain")
    name, endpoint = values.get("name"), values.get("address") or values.get("to")
    if name is None:
        return
    found = re.search(r" -p (\S+)", rule)
    protocols = [found[1]] if found else ["tcp", "udp", "sctp"]
    if not ports <= {digest(name + proto) for proto in protocols}:
        raise ValueError(f"a chain is not owned by {name}")
    if endpoint and not endpoints <= {digest(name + proto + endpoint) for proto in protocols}:
        raise ValueError(f"a chain is not owned by {name} at {endpoint}")


@functools.lru_cache(maxsize=4096)
def digest(text: str) -> str:
    """Return the 16-character hash that ends a chain's name.

    ``text`` is the Service port name followed by the protocol, as in ``shop/web:httptcp``. For an
    endpoint's chain, the endpoint's ``ip:port`` is appended.
    """
    return base64.b32encode(hashlib.sha256(text.encode()).digest()).decode()[:16]


@functools.cache
def _compiled(form: str) -> re.Pattern[str]:
    """Expand a form's placeholders and compile it.

    Regex group names must be unique, so a form can't repeat a capturing placeholder like ``<ip>``.
    """
    return re.compile(re.sub(r"<(\w+)>", lambda match: _PLACEHOLDERS[match[1]], form))
