"""``kubectl onenth explain``, which diagnoses a Service in three steps (see ``steps.py``).

1. ``collect/`` queries the API server and the nodes, and fills in the data types from ``facts/``.
2. ``checks/`` draws conclusions from those facts, with one module per topic.
3. ``output/`` picks the verdict (the one-line summary) and formats the report.

Only the first step performs I/O.
"""
