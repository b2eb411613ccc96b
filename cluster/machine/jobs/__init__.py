"""Jobs in the state machine: their storage, and the reducers for every step of their lifecycle.

`lifecycle` defines the states and transitions, and `storage` the rows and blocks.
`submit_and_cancel` creates jobs, `assign_and_complete` starts and completes them, and `ending`
handles failures and cancellations. Rarely used data, such as keys, locks and notes, is in side
tables, so it costs other jobs nothing.

Invariant: a job's `attempt` grows with every assignment, and a report for any other attempt is
refused.
"""
