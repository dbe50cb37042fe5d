"""Step 2 of ``kubectl onenth explain``: draw conclusions from the collected facts.

The checks do no I/O. ``runner.py`` lists them in order of precedence.
"""
