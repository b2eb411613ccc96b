"""Undo of bulk operations: cancelling jobs, purging or replaying dead letters, deleting schedules.

`BeginUndo` opens an `UndoEntry` in the `UndoLog`. The commands of the operation store before-images
(`BeforeImage`) in it, split into `UndoPage`s. Each `Undo` command restores one page. This is
unrelated to the undo (saga compensation) of workflow steps and calls.

Invariants: the log is limited in age and size, and a job that someone has changed since is reported
instead of being restored.
"""
