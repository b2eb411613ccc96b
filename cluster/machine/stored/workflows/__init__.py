"""The replicated state of workflows: DAGs whose steps run as ordinary jobs.

A `Workflow` holds a `StepPlan` (the definition) and a `Step` (the progress) for each step. A step's
index in these lists is its `step_index`, or `place` in a `JobWatcher`. A step runs one job, maps a
task over a list of items (`is_group`), waits for an event or a time, or stands for a nested
workflow (`is_whole`).

Invariants: steps are in topological order. A step's job is created only once its dependencies are
met, in the log entry that meets them, unless the workflow is paused or old attempts still run.
Failure reasons of steps are stored, so their wording is part of the state's digest.
"""
