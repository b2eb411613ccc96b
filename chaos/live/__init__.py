"""Fault tests on real processes: start a cluster, inject faults, and check the outcome."""
