"""Test reading the comment of an nftables rule."""

from agent.linux.nft.chain import comment_of


def test_only_a_trailing_comment_belongs_to_the_rule() -> None:
    """A comment on an element of an anonymous set must not be mistaken for the rule's comment."""
    rule = 'ip daddr { 10.0.0.1 comment "element" } accept'

    assert comment_of(f'{rule} comment "a reason"') == "a reason"
    assert comment_of(rule) == ""
