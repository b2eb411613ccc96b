"""The options that workers declare for a task, and an operator's pauses and limits for it."""
