"""Deterministic simulation: real nodes in virtual time.

A seed always produces the same run, byte for byte. docs/understand/testing.md explains what is
simulated and what is real, and how to replay a failing seed.
"""
