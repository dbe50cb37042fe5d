"""Check the kernel settings, routes and limits that Services depend on."""
