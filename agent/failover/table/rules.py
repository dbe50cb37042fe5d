"""Turn ``table.nft`` into a script that creates the ``onenth-failover`` nftables table.

That file and those that it includes are the template, which holds and explains all of failover's
rules. Its header describes the names and tags that this module resolves.
"""

import re
import string
from collections.abc import Collection, Iterable, Iterator, Mapping

from agent.addresses import Family
from agent.failover.table.features import Feature
from agent.linux.nft.chain import comment_of
from agent.proxy.state.model import FAILOVER_TABLE, FailoverLevel, NodeConfig

#: Names of the nftables counters for retries, and for handshakes that succeeded after a retry.
RETRIES_COUNTER = "retries"
RECOVERED_COUNTER = "recovered"
#: Magic sequence number of the SYN-ACK that the agent forges to reset a client's connection.
RESET_TRIGGER_SEQUENCE = 0x6F6E656E
#: The SO_PRIORITY value by which the rules recognize a probe. A packet mark won't do, because CNI
#: plugins use all of its bits. The value doesn't affect queuing: it matches no tc(8) class, and its
#: low four bits select the default priority band.
PROBE_PRIORITY = 0x6F6E6570

#: Maps a TCP state's name in the conntrack sysctls to its name in nft. The template sets the
#: timeout of ``syn_sent`` itself.
_TCP_STATES = {
    "syn_recv": "syn_recv",
    "established": "established",
    "fin_wait": "fin_wait",
    "close_wait": "close_wait",
    "last_ack": "last_ack",
    "time_wait": "time_wait",
    "close": "close",
    "max_retrans": "retrans",
    "unacknowledged": "unack",
}
_TAG = re.compile(r"\[(?P<negated>!?)(?P<name>[^\]]*)\] ")
_DEFINE = re.compile(r"define (?P<name>\w+) = (?P<text>.*)")


def table_name(family: Family) -> str:
    """Return the table as nft names it, such as ``ip6 onenth-failover``."""
    return f"{family.nft_name} {FAILOVER_TABLE}"


def replace_table(
    template: str,
    node: NodeConfig,
    timeouts: Mapping[str, int],
    *,
    missing: Collection[Feature] = (),
) -> str:
    """Return an ``nft --file`` script that creates or replaces the table, with all sets empty.

    Args:
        template: From ``agent.failover.table.reader.read_template``.
        node: The IP family and settings. Its failover level must be above ``none``.
        timeouts: The node's TCP conntrack timeouts in seconds, keyed by state as in the sysctl
            names, such as ``close_wait``.
        missing: The optional features that this kernel doesn't have.

    Raises:
        ValueError: The template uses an unknown name or tag.
    """
    tags = {
        "ipv4": node.family is Family.V4,
        "ipv6": node.family is Family.V6,
        "node-out": node.lets_node_out,
        "service-cidrs": bool(node.service_cidrs),
        "eject": node.failover >= FailoverLevel.EJECT,
        "timeouts": Feature.TIMEOUTS not in missing,
        "reject": Feature.REJECT not in missing,
        "skip": node.failover >= FailoverLevel.EJECT and Feature.REJECT not in missing,
    }
    names = {
        "MASQUERADE_MARK": f"{1 << node.masquerade_bit:#x}",
        "OTHER_TIMEOUTS": "".join(
            f", {nft_name}: {timeouts[state]}"
            for state, nft_name in _TCP_STATES.items()
            if state in timeouts
        ),
        "PROBE_PRIORITY": f"{PROBE_PRIORITY >> 16:x}:{PROBE_PRIORITY & 0xFFFF:x}",
        "RESET_TRIGGER_SEQUENCE": str(RESET_TRIGGER_SEQUENCE),
        "SERVICE_CIDRS": ", ".join(node.service_cidrs),
    }
    lines = _expand_names(_select_by_tag(_statements(template), tags), names)
    body = re.sub(r"\bip\b", node.family.nft_name, "".join(f"  {line}\n" for line in lines))

    # Adding the table first keeps the deletion from failing if it doesn't exist yet.
    table = table_name(node.family)
    return f"add table {table}\ndelete table {table}\ntable {table} {{\n{body}}}\n"


def rule_comments(script: str) -> dict[str, list[str]]:
    """Map each chain in a script from ``replace_table`` to the comments of its rules, in order."""
    chains: dict[str, list[str]] = {}
    comments: list[str] = []
    for line in script.splitlines():
        match line.split():
            case ["chain", name, "{"]:
                comments = chains[name] = []
            case _ if comment := comment_of(line):
                comments.append(comment)
    return chains


def base_chains(script: str) -> list[str]:
    """Return the names of the chains that a script from ``replace_table`` attaches to a hook."""
    return re.findall(r"chain (\S+) \{\n\s*type ", script)


def _statements(template: str) -> Iterator[str]:
    """Yield the template's lines, without blank lines and ``#`` comments.

    Continuation lines are joined, so that an error from nft quotes the whole rule.
    """
    for line in re.sub(r" \\\n +", " ", template).splitlines():
        if line and not line.lstrip().startswith("#"):
            yield line


def _select_by_tag(lines: Iterable[str], tags: Mapping[str, bool]) -> Iterator[str]:
    """Drop the lines and chains whose tag doesn't apply, and strip the tag from the others."""
    in_dropped_chain = False
    for line in lines:
        applies = True
        if tag := _TAG.match(line.lstrip()):
            if tag["name"] not in tags:
                raise ValueError(f"a rule has an unknown tag in {line!r}: use {', '.join(tags)}")
            applies = tags[tag["name"]] != bool(tag["negated"])

        if in_dropped_chain:
            in_dropped_chain = line != "}"
        elif applies:
            yield line.replace(tag[0], "", 1) if tag else line
        else:
            in_dropped_chain = line.endswith("{")


def _expand_names(lines: Iterable[str], predefined: Mapping[str, str]) -> Iterator[str]:
    """Replace each ``$NAME`` with its text, and consume the ``define`` lines that provide it."""
    names = dict(predefined)
    for line in lines:
        try:
            expanded = string.Template(line).substitute(names)
        except KeyError as error:
            raise ValueError(f"a rule uses {error} before defining it, in {line!r}") from None

        if definition := _DEFINE.fullmatch(expanded):
            names[definition["name"]] = definition["text"]
        else:
            yield expanded
