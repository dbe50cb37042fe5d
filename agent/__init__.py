"""onenth: a node agent that programs Kubernetes Services as netfilter rules.

The top-level modules' own terms:

- *condition*: A lasting problem that a node can have, like a Kubernetes condition.
- *case*: One instance of a condition, such as one quarantined Service.
"""

__version__ = "0.4.0"
