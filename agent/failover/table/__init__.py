"""The ``onenth-failover`` nftables table: its rules, its sets, and keeping both up to date."""
