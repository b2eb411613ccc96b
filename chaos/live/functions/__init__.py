"""Fault tests of durable functions: killed processes, weeks of clock time and new releases."""
