"""Divides the replicated state between a cell and the new cell that is split from it.

Both sides start from the same state. `cross_tenant_references` makes sure that nothing live
connects them, and `tenant_removal` then deletes the other side on each. `reducers` applies the
commands of `machine.cell_split_table`.
"""
