"""Registered workers, and the requirements that jobs place on them.

`Workers` has a `WorkerRow` for each registered worker. `Wants` holds the labels and resources that
a job requires, and `ResourceReservations` the resources that running jobs have reserved.
`PastPools` remembers worker pools for scaling after their workers have left, and `attempt_cost`
prices attempts.

Invariants: every registration gets a new worker id. Heartbeats are not replicated, only their
consequences, such as `RemoveWorker`. Resource amounts are integers (thousandths), so they add up
identically on every node.
"""
