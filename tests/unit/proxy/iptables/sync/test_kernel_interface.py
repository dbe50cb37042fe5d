"""Test how ``TableUpdate`` builds the input for iptables-restore."""

from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from tests.support.fakes.kernel import FakeKernel


def test_chains_are_declared_in_descending_order_and_filled_in_ascending_order() -> None:
    """Chains are ordered by name to speed up iptables-restore.

    iptables-restore keeps chains in a sorted list that it searches from the head. In descending
    order, each chain sorts before those already declared, so the search ends early.

    Extra commands such as ``-D`` come after the ``-A`` lines.
    """
    nat = TableUpdate("nat", {"TWO": ["-p tcp -j ONE", "-j ONE"], "ONE": ["-j ACCEPT"], "SIX": ()})
    nat.lines.append("-D OUTPUT -j OLD")

    assert nat.text() == (
        "*nat\n"
        ":TWO - [0:0]\n"
        ":SIX - [0:0]\n"
        ":ONE - [0:0]\n"
        "-A ONE -j ACCEPT\n"
        "-A TWO -p tcp -j ONE\n"
        "-A TWO -j ONE\n"
        "-D OUTPUT -j OLD\n"
        "COMMIT\n"
    )
    assert nat.size == 4


def test_a_chain_with_rules_can_be_deleted() -> None:
    """Only empty chains can be deleted, so ``delete`` flushes the chain in the same update."""
    kernel = FakeKernel()
    kernel.tamper("nat", ":OLD - [0:0]", "-A OLD -j RETURN")
    update = TableUpdate("nat")
    update.delete("OLD")
    kernel.restore(update.text())

    assert "OLD" not in kernel.chains("nat")


def test_empty_update_is_falsy() -> None:
    """Callers use an update's truth value to skip tables that have no changes."""
    assert not TableUpdate("nat")
    assert TableUpdate("nat", {"ONE": ()})
    assert TableUpdate("nat", {}, ["-X ONE"])
