"""Declarations: the options that workers have declared for their tasks.

The API fills them into a request before it proposes the jobs, so the log holds each job's final
options: see `cluster.services.jobs.declared_task_defaults`. The state machine reads only the paths
of limit keys (`reducers.limits.argument_keys`) and the limits (`stored.declared_limits.sources`).
"""
