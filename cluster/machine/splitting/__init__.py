"""Divides the replicated state between a cell and the new cell that is split from it.

Both sides start from the same state. `crossings` makes sure that nothing live connects them, and
`removal` then deletes the other side on each. `reducers` applies the commands of `machine.splits`.
"""
