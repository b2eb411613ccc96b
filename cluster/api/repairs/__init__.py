"""The routes that retry or clone a job, and that undo a bulk operation."""
