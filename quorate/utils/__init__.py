"""General helpers for processes, threads, files and signatures that know nothing about Quorate.

Every layer may use them. These modules are not public API, and extensions do not import them. The
helpers that `quorate.extend` exports are public under the names that they have there.

Invariant, which `.importlinter` checks: this package imports only `quorate.system` from Quorate.
"""
