"""Whole-system benchmarks that use real processes and sockets, and verify their outcomes."""
