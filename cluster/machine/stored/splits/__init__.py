"""Splits: the record of each move of tenants from this cell into a new one, and its commands.

The new cell's nodes first copy the whole state as learners. `SplitOff` is then the only decision.
Before its log entry, the tenants belong to this cell. After it, they belong to the new cell, and
the split can only go forward. `cluster.cells.split_coordinator` proposes the commands, and
`cluster.machine.reducers.splits` applies them.
"""
