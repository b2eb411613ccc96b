"""The records that let an operator undo a bulk operation, such as a purge of a queue.

`repairs.undoing` lists and reverses the recorded operations. Undo restores only what has not
changed since. This is unrelated to the `undo` (saga compensation) of workflow steps.
"""
