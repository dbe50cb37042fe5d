"""Print the chain names of iptables-legacy tables as a JSON array, using python-iptables.

The arguments are ``IPv4`` or ``IPv6``, followed by the table names. ``legacy_chains.py`` runs this
script in a child process. To start quickly, it imports nothing from the agent.
"""

import json
import sys

import iptc


def main(family: str, *table_names: str) -> None:
    """Print the names. Rules aren't decoded, which is slow and fails on unknown extensions."""
    open_table = iptc.Table if family == "IPv4" else iptc.Table6
    tables = [open_table(name, autocommit=False) for name in table_names]
    json.dump([chain.name for table in tables for chain in table.chains], sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
