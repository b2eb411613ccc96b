"""What Celery needs from a broker and a result backend, apart from ordinary jobs.

`records` stores task states and chords in the replicated state. `broadcasts` passes control
messages and events through the leader's memory. `large_messages` submits countdowns and the tasks
that exceed the payload limit of jobs, `revocations` cancels revoked tasks, and `job_outputs` copies
each task's result to its job. Their client is `quorate.contrib.broker`.

Invariant: every stored name and topic starts with the caller's tenant. For a key that is restricted
to queues, a namespace whose queues the key covers follows.
"""
