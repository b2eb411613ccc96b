"""Decides which worker gets which job.

The `Matcher` pairs jobs with workers. It finds a worker's next job in the `OrderIndex`, which
orders the lines of the `ReadyQueues`, and a job's best worker in the `DispatchPools`. Both indexes
last between passes. `tests/actors/dispatch/reference_dispatcher.py` states the same rules without
indexes. Before a job starts, `KeptPlaces` checks that it takes no place from a starving job.

`Dispatcher` proposes the assignments. `AssignmentSender` sends a job only after its assignment is
committed. A job that was taken but not assigned returns to its old position. `ImmediateDispatch` is
the fast path, which assigns a job in the log entry that creates it.
"""
