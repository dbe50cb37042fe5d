"""Kubernetes objects, and their sources: the API server and manifest files."""
