"""The ``kubectl onenth`` plugin, which runs diagnostics on every node and merges the results.

The plugin runs on the user's workstation, so it must not import anything that needs Linux or root.

This package's own terms:

- *verdict*: A report's first line.
"""
