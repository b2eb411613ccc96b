"""Decides which worker gets which job.

Only the leader dispatches. Its choice is a proposal: the state machine checks each assignment
against the limits again. So everything in this package is derived from the state, and a new leader
starts with empty shares, turns and kept places.

Lines and orders
    `ReadyQueues` groups the ready jobs into *lines*. The jobs of a line fit the same workers and
    start one after the other, so only a line's first job competes. For each group of workers, the
    `OrderIndex` keeps the lines in *orders*: by tenant, priority, queue, customer and age. An order
    stores a lower bound of each rank, and corrects it when the line comes first. Whatever makes a
    line earlier must therefore append it to `LaneContext.changed`.

A pass
    The `Matcher` takes the first job of an order, and lets it choose the best free worker in the
    `DispatchPools`. If another job is next for that worker, or has the turn at a shared limit, that
    job chooses first. A pass has a budget of work, so that the event loop stays responsive. Each
    step must start a job, set a line aside, keep a slot or put an order to sleep. A step that only
    reports a line as changed would repeat for ever.

Blocked jobs
    A line is checked against pauses and limits only when its turn has come. If it is blocked, it
    waits at a *gate* in `BlockedLines`, and costs nothing until the cause changes. `Headroom` adds
    the assignments in flight to what the state counts.

Starvation
    A job needs a slot and all its limits at one instant. `WithheldCredit` makes a job's end free
    them together. A blocked line has a `Claim`, which records where it was overtaken. Once that has
    happened at everything that it lacks, `KeptPlaces` keeps what is free for it. `WorkerResources`
    reserves a worker for a job that needs many resources.

Failing workers
    A worker that keeps failing a task rests from it: `WorkerRests` decides that, and `RestGates`
    hides the worker from that task's lines. A retry prefers the workers on which it has not failed.
    If it must wait for one of them, `RetryRouter` sets it aside, so that it blocks no line.

Delivery
    `Dispatcher` proposes the assignments, and `AssignmentSender` sends a job only after its
    assignment is committed. A job that was taken but not assigned returns to its old position.
    `ImmediateDispatch` is the fast path, which assigns a job in the log entry that creates it.

`tests/actors/dispatch/reference_dispatcher.py` states the same rules without indexes. Change it
first, and run `make nightly PARTS=dispatch` afterwards.
"""
