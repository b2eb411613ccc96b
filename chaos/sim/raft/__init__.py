"""Deterministic simulation of the real consensus code, journals, snapshots and state machine.

`world.py` runs one seed. docs/understand/testing.md explains which parts are real.
"""
