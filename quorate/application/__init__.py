"""The task layer: what an application declares, and what its code can do while it runs.

A `Scheduler` (app.py) collects tasks, workflows, schedules and hooks. A `Task` (tasks.py) wraps a
function and submits jobs for it. A running job gets a `Context` (context.py). attempts/ holds the
logs and failures of an attempt, and durable/ holds the steps and waits of durable functions.

Invariants:

* This layer does not know how a job is run. A `Context` reports to a `Port`, which the
  worker and the test kit implement.
* This file imports nothing, so that a worker without tasks does not load `Scheduler`.
"""
