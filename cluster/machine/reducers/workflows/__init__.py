"""Submits, advances, cancels and reruns workflows, and delivers events to their steps."""
