"""Decides which worker gets which job.

`Dispatcher` takes jobs from the `ReadyQueues`, pairs them with workers that have credit
(`DispatchPools`), and proposes the assignments. `AssignmentSender` sends a job only after its
assignment is committed. A job that was taken but not assigned returns to its old position.
`ImmediateDispatch` is the fast path, which assigns a job in the log entry that creates it.
"""
