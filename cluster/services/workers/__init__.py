"""Registers, lists, drains and scales workers, and commits their results.

Invariant: a result is acknowledged only after it is committed. A worker resends every result that
was not acknowledged.
"""
