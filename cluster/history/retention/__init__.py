"""Removes finished jobs from the history by age and for space, and returns the space to the disk.

`Retention` is the policy, and `Pruner` enforces it with `RowRemover` and `FileSpace`.
`prepare_file` runs before a node opens its history, and copes with a disk that has no space at all.

Invariants: a job is in the totals before it is removed, removing a job never uncovers an earlier
outcome of it, and removal leaves no gap, so the node does not fetch the job again.
"""
