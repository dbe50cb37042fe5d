"""The logic of ``verify``, ``explain``, ``top`` and ``render``, and ``demo``'s test bed.

The packages that program Services never import this one.
"""
