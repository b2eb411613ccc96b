"""The stored forms of jobs.

`lifecycle` defines the states and transitions, and `storage` holds the live jobs. Rarely used data,
such as keys, locks and notes, is in side tables, so it costs other jobs nothing.

Invariant: a job's `attempt` grows with every assignment, and a report for any other attempt is
refused.
"""
