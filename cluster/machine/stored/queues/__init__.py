"""Operator controls for queues and tasks: pauses, time windows, and limits on pending jobs.

Only a queue or task with a setting has a row, and the row stays when its jobs are gone.
"""
