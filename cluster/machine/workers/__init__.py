"""Registered workers, and the requirements that jobs place on them.

`table` has the worker rows and commands. `job_requirements` matches labels and resources, and
explains why no worker matches. `remembered_pools` remembers worker pools for
scaling, and `attempt_cost` prices attempts. Heartbeats are not replicated.
"""
