"""General helpers for processes, threads, files and signatures that know nothing about Quorate.

Every layer and every bundled extension may use them. They are not public API, and may change in any
release.

Invariant, which `.importlinter` checks: this package imports nothing else from Quorate.
"""
