"""The data that ``kubectl onenth explain`` collects, and helpers that interpret it without I/O.

Start with ``Facts`` in ``model.py``, which ``collect/`` fills in and ``checks/`` reads.
"""
