"""Test how the node and other programs on it are reported."""

from tests.support.fakes.controller_harness import V4


def test_another_program_that_keeps_changing_rules_is_reported(harness) -> None:
    """The condition holds once the nat table is flushed in three sync periods.

    It ends after ten audits that find the rules intact.
    """
    for _ in range(3):
        harness.kernels[V4].flush("nat")
        harness.later(1)
        harness.later(30)
    during = harness.status
    metric = harness.metric("onenth_rules_contested", ip_family="IPv4")
    for _ in range(10):
        harness.later(31)

    assert [(each.reason, each.family) for each in during.conditions] == [
        ("RulesContested", "IPv4")
    ]
    assert during.summary == "Another program keeps changing onenth's rules"
    assert metric == 1
    assert "ProxyConflict" in {notice.reason for notice in harness.notices}
    assert harness.status.conditions == ()
    assert harness.metric("onenth_rules_contested", ip_family="IPv4") == 0
