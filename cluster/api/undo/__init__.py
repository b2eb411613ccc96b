"""Undo for bulk operations, such as cancelling many jobs or purging a queue.

`record_creation` creates an undo record before an operation, and `resource` lists and reverses
recorded operations. Undo restores only what has not changed since. This is unrelated to the `undo`
(saga compensation) of workflow steps.
"""
