"""The commands that inspect a node: ``verify``, ``explain`` and ``top``.

The packages that program Services never import this one.
"""
