"""Links between jobs: dependencies, and callbacks that are created when a job ends.

`commands` has the commands, `tables` the rows and `dependencies_and_callbacks` the logic.
`notify_dependents_of_job_end` is the general mechanism, which workflows and durable functions use
too. The consequences of a job's end are applied in the log entry that ends it, so a crash cannot
lose them.
"""
