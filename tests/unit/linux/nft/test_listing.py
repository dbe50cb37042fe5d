"""Test parsing the output of ``nft list``, and normalizing rules so that they can be compared."""

import pytest

from agent.linux.nft.listing import Listing, canonical

TABLE = """table ip onenth {
\tmap tcp-endpoints {
\t\ttypeof ip daddr . tcp dport . numgen random mod 4096 : ip daddr . tcp dport
\t\tcounter
\t\telements = { 10.96.0.1 . 80 . 0 counter packets 3 bytes 180 : 10.64.0.1 . 8080,
\t\t\t     10.96.0.1 . 80 . 1 counter packets 0 bytes 0 : 10.64.0.2 . 8080 }
\t}

\tset clients {
\t\ttypeof ip saddr
\t\telements = { 10.64.1.1 timeout 3h expires 2h59m }
\t}

\tchain empty {
\t}

\tchain nat-output {
\t\ttype nat hook output priority -100; policy accept;
\t\tjump translate
\t}
}
"""


def test_chains_are_parsed_with_their_hook_and_rules() -> None:
    hook = "type nat hook output priority -100; policy accept;"

    assert Listing(TABLE).chains == {"empty": [], "nat-output": [hook, "jump translate"]}


def test_elements_are_parsed_with_their_values() -> None:
    listing = Listing(TABLE)

    assert listing.elements["tcp-endpoints"]["10.96.0.1 . 80 . 1"] == "10.64.0.2 . 8080"


def test_elements_with_a_timeout_are_omitted() -> None:
    assert Listing(TABLE).elements["clients"] == {}


@pytest.mark.parametrize(
    ("written", "printed"),
    [
        ("meta mark set meta mark | 0x4000", "meta mark set meta mark | 0x00004000"),
        ("update @c { ip saddr timeout 5400s }", "update @c { ip saddr timeout 1h30m }"),
        ("ip saddr != { 10.0.0.1/32 } drop", "ip saddr != 10.0.0.1 drop"),
        ("ip saddr { 10.0.1.0/24, 10.0.2.0/24 }", "ip saddr 10.0.1.0-10.0.2.255"),
        ("counter goto a", "counter packets 5 bytes 300 goto a"),
        ("type nat hook output priority -99", "type nat hook output priority dstnat + 1"),
    ],
)
def test_rule_has_the_same_canonical_form_as_written_and_as_listed(
    written: str, printed: str
) -> None:
    assert canonical(written) == canonical(printed)


def test_rules_with_different_meanings_stay_different() -> None:
    assert canonical("meta mark set 0x4000") != canonical("meta mark set 0x400")


def test_duration_is_normalized_to_seconds() -> None:
    assert canonical("timeout 1d1h1m1s") == "timeout 90061s"


def test_table_is_dormant_only_if_it_has_the_dormant_flag() -> None:
    assert Listing("table ip onenth {\n\tflags dormant\n}\n").is_dormant is True
    assert Listing(TABLE).is_dormant is False


def test_chain_is_parsed_despite_table_flags_and_a_nested_anonymous_chain() -> None:
    text = "table ip t {\n\tflags dormant\n\n\tchain c {\n\t\tjump {\n\t\t\tdrop\n\t\t}\n\t}\n}\n"

    assert Listing(text).chains == {"c": ["jump {", "drop", "}"]}


def test_comment_is_not_mistaken_for_an_element_list() -> None:
    key = '10.0.0.1 comment "elements = { x }"'
    text = f"table ip t {{\n\tset s {{\n\t\telements = {{ {key} }}\n\t}}\n}}\n"

    assert Listing(text).elements == {"s": {key: ""}}
