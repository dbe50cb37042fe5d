"""``kubectl onenth explain``, which diagnoses a Service in these stages (see ``pipeline.py``).

1. ``read.py`` reads the API objects, and returns them as ``Facts``.
2. ``probe.py`` asks the nodes for their rules, has them send the probes that ``matrix.py`` plans,
   and returns ``Evidence``.
3. ``checks/`` draws conclusions from both, with one module per topic.
4. If anything failed, the stages are repeated, and only the failures that recur are kept.
5. ``verdict.py`` words the first line, and ``report.py`` formats the rest.

Only the first two stages perform I/O.
"""
