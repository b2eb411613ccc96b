"""Deterministic simulation: real nodes in virtual time.

One seed is one history, byte for byte. What is simulated and what is real, and how a failing seed
is replayed, is told in docs/understand/testing.md.
"""
