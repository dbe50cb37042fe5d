"""Tests for ``table.nft``, and for turning it into the script that creates the failover table.

These only inspect the text. ``tests/extended/kernel/failover`` tests how the rules handle packets.
"""

import re

import pytest

from agent.addresses import Family
from agent.failover.table import rules, sets
from agent.failover.table.features import Feature
from agent.failover.table.reader import read_template
from agent.proxy.state.model import FailoverLevel, NodeConfig

TEMPLATE = read_template()
EJECT_NODE = NodeConfig(Family.V4, "", failover=FailoverLevel.EJECT)


def declarations(script: str) -> dict[str, str]:
    """Map the name of each set and map to the text between its braces."""
    return dict(re.findall(r"^  (?:set|map) (\S+) {(.*)}", script, re.MULTILINE))


def expand(template: str, family: Family = Family.V4) -> list[str]:
    """Return the lines that a template yields at the ``retry`` level, without their indentation."""
    script = rules.replace_table(template, NodeConfig(family, "", failover=FailoverLevel.RETRY), {})
    return [line.strip() for line in script.splitlines()[3:-1]]


def test_names_can_build_on_earlier_names() -> None:
    template = "define MARK = meta mark & $MASQUERADE_MARK\n$MARK != 0 accept"
    assert expand(template) == ["meta mark & 0x4000 != 0 accept"]


def test_comments_are_dropped_and_continuation_lines_joined() -> None:
    assert expand("# Costs $5.\n\nip saddr @a \\\n  drop", Family.V6) == ["ip6 saddr @a drop"]


def test_tags_select_lines() -> None:
    assert expand("[ipv4] a\n[ipv6] b\n[eject] c\n[!eject] d") == ["a", "d"]


def test_tag_on_a_chain_covers_all_of_its_rules() -> None:
    template = "[eject] chain a {\n  [ipv4] drop\n  accept\n}\nchain b {\n  [ipv4] return\n}"
    assert expand(template) == ["chain b {", "return", "}"]


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("$TYPO accept", "uses 'TYPO' before defining it"),
        ("[ejekt] accept", "unknown tag in '.ejekt. accept'"),
        ("[eject] chain a {\n  [ipv5] accept\n}", "unknown tag in '  .ipv5. accept'"),
    ],
)
def test_unknown_name_or_tag_is_an_error(template: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        expand(template)


def test_dynamic_sets_have_the_timeouts_that_the_agent_assumes() -> None:
    declared = declarations(rules.replace_table(TEMPLATE, EJECT_NODE, {}))
    assumed = [each for each in vars(sets).values() if isinstance(each, sets.DynamicSet)]
    for name, seconds in [*assumed, ("steer-0", sets.STEERING_SECONDS)]:
        ((number, unit),) = re.findall(r"timeout (\d+)(m?s);", declared[name])
        assert int(number) / (1000 if unit == "ms" else 1) == seconds, name


def test_static_sets_have_the_fields_that_the_agent_writes() -> None:
    declared = declarations(rules.replace_table(TEMPLATE, EJECT_NODE, {}))
    for name, fields in sets.STATIC_SETS.items():
        key, _, value = declared[name].partition(" : ")
        assert fields == tuple(
            tuple(str if field == "addr" else int for field in re.findall(r"addr|port", part))
            for part in (key, value)
        ), name


def test_every_essential_set_and_tally_has_an_overflow_counter() -> None:
    script = rules.replace_table(TEMPLATE, EJECT_NODE, {})
    counted = set(re.findall(r'counter name "([\w-]+-full)"', script))
    assert counted == set(
        map(sets.overflow_counter, (*sets.ESSENTIAL_SETS, *sets.TALLIES.values()))
    )


@pytest.mark.parametrize("lets_node_out", [True, False])
@pytest.mark.parametrize("family", Family)
@pytest.mark.parametrize("level", list(FailoverLevel)[1:])
def test_all_sets_are_bounded_used_and_readable_by_an_old_nft(
    family: Family, level: FailoverLevel, *, lets_node_out: bool
) -> None:
    """Check three properties of the set and map declarations.

    First, every set is used by a rule, except for one that exists only for the CLI to read.

    Second, nft 1.0.6, the oldest supported version, must be able to list every set. That requires a
    ``typeof`` declaration without ``ct`` or ``th`` expressions.

    Third, a set has a size limit if packets can add elements to it. The ``STATIC_SETS`` have none,
    because only the agent writes to them.
    """
    node = NodeConfig(family, "", failover=level, lets_node_out=lets_node_out)
    text = rules.replace_table(TEMPLATE, node, {})
    declared = declarations(text)
    assert set(re.findall(r"@(?!th,)([\w-]+)", text)) == declared.keys() - {sets.EJECTED}
    for name, declaration in declared.items():
        assert re.match(r" typeof (?!.*\b(ct|th) )", declaration), name
        assert ("size" in declaration) is (name not in sets.STATIC_SETS), name


def test_no_overflow_is_inferred_from_an_element_that_another_cpu_can_delete() -> None:
    text = rules.replace_table(TEMPLATE, EJECT_NODE, {})
    counting = "\n".join(re.findall(r'.*counter name "[\w-]+-full".*', text))
    must_be_missing = set(re.findall(r"!= @([\w-]+)", counting))
    assert must_be_missing
    assert not must_be_missing & set(re.findall(r"delete @([\w-]+)", text))


def test_retry_level_has_no_ejection_or_reset_rules() -> None:
    text = rules.replace_table(
        TEMPLATE, NodeConfig(Family.V4, "", failover=FailoverLevel.RETRY), {}
    )
    assert not re.search(r"@(unresponsive|resetting|eject)|reject with", text)


def test_reject_statement_is_omitted_if_the_kernel_does_not_support_it() -> None:
    text = rules.replace_table(TEMPLATE, EJECT_NODE, {}, missing={Feature.REJECT})
    assert "reject with" not in text


def test_conntrack_timeout_policy_copies_the_node_timeouts_except_syn_sent() -> None:
    timeouts = {"syn_sent": 120, "established": 86400, "unacknowledged": 7, "future_state": 1}
    text = rules.replace_table(
        TEMPLATE, NodeConfig(Family.V4, "", failover=FailoverLevel.RETRY), timeouts
    )
    assert "policy = { syn_sent: 1, established: 86400, unack: 7 }" in text
