"""Divides the replicated state between a cell and the new cell that is split from it.

Both sides start from the same state. `cross_tenant_references` makes sure that nothing live
connects them, and `tenant_removal` then deletes the other side on each. `reducers` applies the
commands of `machine.stored.splits`.

Invariants: the removed work continues in the other cell, so `TenantRemoval` deletes rows directly,
without running callbacks, stopping workers or writing history. Every table, including a new one,
must be listed in `REMOVAL_STEPS` or `KEPT_SECTIONS`.
"""
