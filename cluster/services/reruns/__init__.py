"""Runs the steps of a workflow, or the dates of a schedule, again."""
