"""Explains why a job or a workflow waits."""
