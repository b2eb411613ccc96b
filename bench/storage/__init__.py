"""Measures the memory and disk that a node needs for backlogs, dead letters, keys and events."""
