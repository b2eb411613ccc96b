"""Submits, changes, cancels and ends jobs. `attempts` assigns them, and applies their outcomes."""
