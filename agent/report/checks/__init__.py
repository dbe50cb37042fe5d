"""Check the kernel settings, routes, limits and rules that Services depend on."""
