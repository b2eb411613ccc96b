"""Raises the feature level, and starts a restored cluster."""
