"""Kubernetes API objects, reduced to the fields that the kubectl plugin reads. Does no I/O."""
