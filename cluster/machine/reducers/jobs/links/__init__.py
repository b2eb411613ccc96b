"""Links between jobs: dependencies, and callbacks that are created when a job ends.

`SubmitLinked` submits such jobs. A `Dependents` row records what a group of jobs waits for, and a
`Callbacks` row holds a group's callbacks. A dependent job is due at `BLOCKED_DUE_MS`, a time that
never arrives, until its dependencies have completed. A `JobWatcher` subscribes a row to the end of
a job. Workflows and durable functions use watchers too.

Invariants: the consequences of a job's end are applied in the log entry that ends it, so a crash
cannot lose them. A table must add its watchers again when it is loaded from a snapshot.
"""
