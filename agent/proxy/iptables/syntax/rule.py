"""Build iptables rules as text, in iptables-restore syntax but without the ``-A CHAIN`` prefix.

Nothing is validated here, as the values in onenth's own rules have already been checked by
``agent.proxy.state``. Options are spelled and ordered as kube-proxy writes them.
"""

from agent.proxy.iptables.syntax.tokenizer import quote


def rule(*matches: str, to: str) -> str:
    """Join matches and a target, as in ``rule("-s 10.0.0.1", to="DROP")``.

    Empty matches are left out. ``to`` is a chain, or a target with its options.
    """
    return " ".join([*filter(None, matches), f"-j {to}"])


def comment(text: str) -> str:
    """Return a comment match. As in kube-proxy, the text is quoted only if necessary."""
    return f"-m comment --comment {quote(text)}"


def protocol_match(protocol: str) -> str:
    """Return a match for ``tcp``, ``udp`` or ``sctp``, which must precede any port in a rule."""
    return f"-m {protocol} -p {protocol}"
