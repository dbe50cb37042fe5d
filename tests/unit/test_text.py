from agent.text import pluralize


def test_pluralize_uses_the_singular_only_for_one() -> None:
    """``pluralize`` also formats the count with thousands separators, as in "1,240 rules"."""
    assert [pluralize(n, "rule") for n in (0, 1, 2, 1240)] == [
        "0 rules",
        "1 rule",
        "2 rules",
        "1,240 rules",
    ]
    assert [pluralize(n, "policy", "policies") for n in (1, 21)] == ["1 policy", "21 policies"]
