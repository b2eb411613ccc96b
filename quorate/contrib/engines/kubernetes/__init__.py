"""Runs jobs as Kubernetes Jobs."""
