"""Undo for bulk operations, such as cancelling many jobs or purging a queue.

`begin_undoable_operation` creates an undo record before an operation, and `undo_routes` lists and
reverses recorded operations. Undo restores only what has not changed since. This is unrelated to
the `undo` (saga compensation) of workflow steps.
"""
