"""Building blocks for generating nftables chains and rule comments in nft(8) syntax."""

import re
from typing import NamedTuple

#: The maximum length of a comment that we pass to nft, which rejects overlong ones.
MAX_COMMENT = 127
_COMMENT = re.compile(r'comment "([^"]*)"$')


class NftChain(NamedTuple):
    """The definition of a chain, without its name.

    Attributes:
        rules: The rules in order, in nft syntax.
        hook: For a base chain, a declaration such as ``type nat hook output priority -100``. Empty
            for a regular chain.
    """

    rules: tuple[str, ...]
    hook: str = ""


def comment_of(rule: str) -> str:
    """Return the text of a rule's trailing ``comment "..."``, or "" if it has none."""
    match = _COMMENT.search(rule)
    return match[1] if match else ""
