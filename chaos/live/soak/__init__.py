"""Soak test: under prolonged load and faults, a node's resource usage must stop growing."""
